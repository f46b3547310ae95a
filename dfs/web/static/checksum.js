// The CRC32C of a local file, as the cluster computes it. Browsers have none, and no digest at all without HTTPS.

const POLYNOMIAL = 0x82f63b78;
const READ_SIZE = 4 * 1024 * 1024; // the page stays responsive between two reads

const TABLE = Int32Array.from({ length: 256 }, (_, byte) => {
  let crc = byte;
  for (let bit = 0; bit < 8; bit++) crc = crc & 1 ? (crc >>> 1) ^ POLYNOMIAL : crc >>> 1;
  return crc;
});

function extend(crc, bytes) {
  for (let index = 0; index < bytes.length; index++) crc = TABLE[(crc ^ bytes[index]) & 0xff] ^ (crc >>> 8);
  return crc;
}

/** Return the checksum of a blob as eight hexadecimal digits. */
export async function crc32c(blob, signal) {
  let crc = -1;
  for (let offset = 0; offset < blob.size; offset += READ_SIZE) {
    signal.throwIfAborted();
    crc = extend(crc, new Uint8Array(await blob.slice(offset, offset + READ_SIZE).arrayBuffer()));
  }
  return (~crc >>> 0).toString(16).padStart(8, "0");
}
