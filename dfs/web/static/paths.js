// Paths of files, and of their versions.

export const join = (directory, leaf) => (leaf ? `${directory === "/" ? "" : directory}/${leaf}` : directory);
export const parentOf = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
export const leafOf = (path) => path.slice(path.lastIndexOf("/") + 1);
export const isBelow = (path, directory) => directory === "/" || `${path}/`.startsWith(`${directory}/`); // or equal
export const snapshotsOf = (path) => join(path, ".snapshot");
export const originalOf = (path) => path.replace(/\/\.snapshot\/\.snapshot\/\w+$/, ""); // of a file version
export const withSuffix = (path, text) => path.replace(/(?<=[^/])(\.[^./]*)?$/, (extension) => ` (${text})${extension}`);

/** Split DIRECTORY/.snapshot/SNAPSHOT/INNER; `live` is DIRECTORY/INNER. Return null for a live path. */
export function splitSnapshot(path) {
  const parts = path.split("/").filter(Boolean);
  const index = parts.indexOf(".snapshot");
  if (index < 0) return null;
  const directory = `/${parts.slice(0, index).join("/")}`;
  return { directory, snapshot: parts[index + 1], live: join(directory, parts.slice(index + 2).join("/")) };
}
