// Sends the files in ./source through the AWS SDK for JavaScript, with its default settings, and writes them to ./back.
// Each method of upload has its own prefix in the bucket "javascript", and its own directory in ./back.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const path = require("node:path");
const sdk = require("@aws-sdk/client-s3");
const { getSignedUrl } = require("@aws-sdk/s3-request-presigner");

const PART_SIZE = 5 * 1024 * 1024;
const Bucket = "javascript";
const configuration = {
  endpoint: process.env.AWS_ENDPOINT_URL,
  region: process.env.AWS_DEFAULT_REGION,
  credentials: { accessKeyId: process.env.AWS_ACCESS_KEY_ID, secretAccessKey: process.env.AWS_SECRET_ACCESS_KEY },
  maxAttempts: 1,
};
const s3 = new sdk.S3(configuration);

async function presigned(command, options) {
  const response = await fetch(await getSignedUrl(s3, command), options);
  const content = Buffer.from(await response.arrayBuffer());
  assert.ok(response.ok, `${response.status} ${response.ok || content}`);
  return { etag: response.headers.get("etag"), content };
}

const uploads = {
  buffer: (Key, file) => s3.putObject({ Bucket, Key, Body: fs.readFileSync(file) }),
  stream: (Key, file) => s3.putObject({ Bucket, Key, Body: fs.createReadStream(file) }),
  copy: (Key) => s3.copyObject({ Bucket, Key, CopySource: encodeURIComponent(Key.replace("copy/", `${Bucket}/buffer/`)) }),
  presigned: (Key, file) => presigned(new sdk.PutObjectCommand({ Bucket, Key }), { method: "PUT", body: fs.readFileSync(file) }),
  async parts(Key, file) {
    const { UploadId } = await s3.createMultipartUpload({ Bucket, Key });
    const content = fs.readFileSync(file);
    const Parts = [];
    for (let start = 0; start === 0 || start < content.length; start += PART_SIZE) {
      const PartNumber = Parts.length + 1;
      const command = new sdk.UploadPartCommand({ Bucket, Key, UploadId, PartNumber });
      const { etag } = await presigned(command, { method: "PUT", body: content.subarray(start, start + PART_SIZE) });
      Parts.push({ PartNumber, ETag: etag });
    }
    await s3.completeMultipartUpload({ Bucket, Key, UploadId, MultipartUpload: { Parts } });
  },
};

async function main() {
  const names = fs.readdirSync("source", { recursive: true }).filter((name) => fs.statSync(`source/${name}`).isFile());
  for (const [method, upload] of Object.entries(uploads)) {
    for (const name of names) await upload(`${method}/${name}`, `source/${name}`);
  }
  for (const { Key } of (await s3.listObjectsV2({ Bucket })).Contents) {
    const content = Key.startsWith("presigned/")
      ? (await presigned(new sdk.GetObjectCommand({ Bucket, Key }))).content
      : await (await s3.getObject({ Bucket, Key })).Body.transformToByteArray();
    const attributes = await s3.getObjectAttributes({ Bucket, Key, ObjectAttributes: ["ObjectSize"] });
    assert.equal(attributes.ObjectSize, content.length);
    fs.mkdirSync(path.dirname(`back/${Key}`), { recursive: true });
    fs.writeFileSync(`back/${Key}`, content);
  }
}

main();
