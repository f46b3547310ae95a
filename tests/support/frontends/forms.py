"""POST forms and their policies, encoded as a browser and an application's server do."""

import base64
import json

BOUNDARY = "----boundary"
CONTENT_TYPE = f"multipart/form-data; boundary={BOUNDARY}"
END = f"--{BOUNDARY}--\r\n".encode()


def part(name, value, parameters=""):
    head = f'--{BOUNDARY}\r\nContent-Disposition: form-data; name="{name}"{parameters}\r\n\r\n'
    return head.encode() + (value.encode() if isinstance(value, str) else value) + b"\r\n"


def form_body(fields, content=b"content", filename="a.txt", after=b""):
    file = part("file", content, f'; filename="{filename}"\r\nContent-Type: text/html')
    return b"".join([*(part(*field) for field in fields.items()), file, after, END])


def encoded_policy(*conditions, expiration="2030-01-01T00:00:00.000Z"):
    return base64.b64encode(json.dumps({"expiration": expiration, "conditions": conditions}).encode()).decode()


def in_pieces(data, size):
    return (data[start : start + size] for start in range(0, len(data), size))
