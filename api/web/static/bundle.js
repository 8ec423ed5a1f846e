// Deterministic packing of code bundles: an uncompressed ZIP archive, addressed by its SHA-256.

import { bytesToHex, sha256, Zip, ZipPassThrough } from "./vendor.min.js";

/** A fixed timestamp makes the digest depend only on the files. ZIP stores local time. */
const MTIME = new Date(1980, 0, 1);

/** Pack files ({name, file}) into an archive and return its digest and bytes. */
export async function pack(files) {
  // The streaming API accepts any file name; zipSync uses names as object keys.
  const chunks = [], zip = new Zip((error, chunk) => {
    if (error) throw error;
    chunks.push(chunk);
  });
  for (const { name, file } of [...files].sort((one, other) => (one.name < other.name ? -1 : 1))) {
    const entry = Object.assign(new ZipPassThrough(name), { mtime: MTIME });
    zip.add(entry);
    entry.push(new Uint8Array(await file.arrayBuffer()), true);
  }
  zip.end();
  const data = new Uint8Array(await new Blob(chunks).arrayBuffer());
  // Web Crypto is faster, but is only available on localhost and over HTTPS.
  const digest = crypto.subtle ? new Uint8Array(await crypto.subtle.digest("SHA-256", data)) : sha256(data);
  return { digest: bytesToHex(digest), data };
}
