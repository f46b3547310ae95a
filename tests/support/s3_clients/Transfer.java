import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.file.Files;
import java.nio.file.Path;

/**
 * Runs the requests in ./requests with Java's default HTTP client, which offers an upgrade to HTTP/2 in each of them,
 * and prints each status. A line has a method, a presigned URL and a file, separated by tabs.
 */
class Transfer {
    public static void main(String[] arguments) throws Exception {
        var client = HttpClient.newHttpClient();
        for (var line : Files.readAllLines(Path.of("requests"))) {
            var fields = line.split("\t");
            var request = HttpRequest.newBuilder(URI.create(fields[1]));
            var file = Path.of(fields[2]);
            switch (fields[0]) {
                case "sized" -> request.PUT(BodyPublishers.ofFile(file));
                case "expect" -> request.PUT(BodyPublishers.ofFile(file)).expectContinue(true);
                case "chunked" -> request.PUT(BodyPublishers.fromPublisher(BodyPublishers.ofFile(file)));
                default -> request.GET();
            }
            var response = client.send(request.build(), BodyHandlers.ofByteArray());
            if (fields[0].equals("get")) {
                Files.createDirectories(file.getParent());
                Files.write(file, response.body());
            }
            System.out.println(response.statusCode());
        }
    }
}
