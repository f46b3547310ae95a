"""An access key with a naive model of its grants."""

import itertools

OWNER = "read,list,write"
RIGHTS = ("read", "list", "append", "write", "read,list", "read,list,append", OWNER, OWNER)
DIRECTORIES = ("p", "p/a", "p/a/x", "p/a/y", "p/ab", "p/c", "q", "q/a", "r")
_numbers = itertools.count()


class Person:
    """Paths have no leading slash. `client` holds the cluster secret."""

    def __init__(self, client, path, rights):
        self.client, self.name, self.grants = client, f"person-{next(_numbers)}", {}
        self.key_file = client.keys.key_file(client.keys.create(self.name, f"/{path}", rights))
        self.grant(path, rights)

    def grant(self, path, rights):
        self.client.keys.grant(self.name, f"/{path}", rights)
        self.grants[path] = {*rights.split(","), *(["append"] if "write" in rights else [])}

    def remove(self, path):
        self.client.keys.remove_grant(self.name, f"/{path}")
        del self.grants[path]

    def change_grants(self, rand, directories):
        """Set two grants on these directories, and keep at most four."""
        for path in rand.sample(directories, 2):
            self.grant(path, rand.choice(RIGHTS))
        held = sorted(self.grants.keys() & directories)
        for path in rand.sample(held, max(0, len(held) - rand.randint(2, 4))):
            self.remove(path)

    def rights(self, path):
        return {right for root, rights in self.grants.items() if f"{path}/".startswith(f"{root}/") for right in rights}

    def below(self, path):
        return [root for root in self.grants if root.startswith(f"{path}/")]

    def sees(self, path):
        return bool(self.rights(path) or self.below(path))

    def subdirectories(self, path, directories):
        """Return those of `directories` that the listing of a path has, or None if it is denied."""
        children = [it for it in directories if it.rpartition("/")[0] == path]
        if "list" in self.rights(path):
            return children
        return [it for it in children if it in self.grants or self.below(it)] if self.below(path) else None
