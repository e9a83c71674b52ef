"""Makes random requests for the JSON API of etcd: reads, writes, transactions and watches.

Few keys, values and leases are in use, so that requests often refer to the same ones. Keys and
values are `bytes`; `etcd_json` encodes them.
"""

KEYS = [b"a", b"ab", b"abc", b"b", b"b\0", b"c", b"d", b"d\xff", b"e", b"\xff", b"\xff\xff"]
VALUES = [b"", b"1", b"2", b"3", b"10"]
LEASES = [101, 102, 103]
TARGETS = ["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]


def prefix_end(key):
    """The smallest key after all keys that start with `key`."""
    rest = key.rstrip(b"\xff")
    return rest[:-1] + bytes([rest[-1] + 1]) if rest else b"\0"


class Requests:
    """Makes the requests of one round. `random` determines all of them."""

    def __init__(self, random):
        self.random = random
        # The store's current revision and its compacted revision. The caller keeps both up to date.
        self.revision = self.compacted = 1

    def maybe(self, probability):
        return self.random.random() < probability

    def some(self, fields, probability):
        """Returns a random subset of `fields`, which includes each field with `probability`."""
        return {name: make() for name, make in fields.items() if self.maybe(probability)}

    def key(self):
        return b"" if self.maybe(0.01) else self.random.choice(KEYS)

    def keys(self):
        """One key, or a range of any form."""
        key = self.key()
        if self.maybe(0.4):
            return {"key": key}
        if self.maybe(0.2):
            return {"key": b"\0", "range_end": b"\0"}
        ends = [b"\0", prefix_end(key), self.random.choice(KEYS)]
        return {"key": key, "range_end": self.random.choice(ends)}

    def past(self):
        """A revision, which is sometimes compacted, negative or in the future."""
        if self.maybe(0.05):
            return self.random.choice([-1, self.revision + 1, self.revision + 100])
        return self.random.randint(max(self.compacted - 1, 1), self.revision)

    def range(self):
        order = lambda: self.random.choice(["NONE", "ASCEND", "DESCEND"])
        target = lambda: self.random.choice(["KEY", "VERSION", "CREATE", "MOD", "VALUE"])
        flag = lambda: True
        request = {
            **self.keys(),
            **self.some({"limit": lambda: self.random.choice([-1, 1, 1, 2, 3, 100])}, 0.3),
            **self.some({"revision": self.past, "sort_order": order, "sort_target": target}, 0.3),
            **self.some({"serializable": flag, "keys_only": flag, "count_only": flag}, 0.15),
            **self.some({f"{end}_{of}_revision": self.past
                         for end in ("min", "max") for of in ("mod", "create")}, 0.1),
        }
        if "limit" in request and request.get("sort_order", "NONE") == "NONE":
            # Without a sort order, etcd applies the limit before it sorts, unlike `kvd run` (docs/etcd.md).
            request.pop("sort_target", None)
        return request

    def put(self):
        request = {"key": self.key(), **self.some({"prev_kv": lambda: True}, 0.4)}
        if self.maybe(0.1):
            request["ignore_value"] = True
        if self.maybe(0.1):
            request["ignore_lease"] = True
        if self.maybe(0.02 if "ignore_value" in request else 0.95):
            request["value"] = self.random.choice(VALUES)
        if self.maybe(0.02 if "ignore_lease" in request else 0.2):
            request["lease"] = self.random.choice(LEASES)
        return request

    def delete_range(self):
        return {**self.keys(), **self.some({"prev_kv": lambda: True}, 0.5)}

    def compare(self):
        target = self.random.choice(TARGETS)
        field, constant = {
            "VERSION": ("version", lambda: self.random.randint(0, 3)),
            "CREATE": ("create_revision", self.past),
            "MOD": ("mod_revision", self.past),
            "VALUE": ("value", lambda: self.random.choice(VALUES)),
            "LEASE": ("lease", lambda: self.random.choice([0, *LEASES])),
        }[target]
        result = self.random.choice(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])
        keys = self.keys() if self.maybe(0.2) else {"key": self.key()}
        return {"target": target, "result": result, **keys, **self.some({field: constant}, 0.97)}

    def txn(self, depth=0, may_overlap=None):
        # etcd lets an open-ended delete overlap a put, but panics if that put needs the deleted key.
        may_overlap = self.maybe(0.5) if may_overlap is None else may_overlap

        def operation():
            kind = self.random.choice(["range", "put", "put", "delete_range", "txn"])
            if kind == "txn" and depth < 2:
                return {"request_txn": self.txn(depth + 1, may_overlap)}
            kind = "put" if kind == "txn" else kind
            request = getattr(self, kind)()
            if may_overlap:
                request.pop("ignore_value", None)
                request.pop("ignore_lease", None)
            elif kind == "delete_range" and request.get("range_end") == b"\0":
                request["range_end"] = b"d"
            return {f"request_{kind}": request}

        several = lambda make, most: [make() for _ in range(self.random.randint(0, most))]
        return {
            "compare": several(self.compare, 2),
            "success": several(operation, 3),
            "failure": several(operation, 3),
        }

    def large_txn(self):
        """A transaction with many ranges, many levels, many operations or a long key."""
        def read():
            return {"request_range": {"key": self.random.choice(KEYS), "range_end": b"\0", "limit": 2}}

        def nest(operations):
            return {"request_txn": {"success": operations}}

        def put(key):
            return {"request_put": {"key": key, "value": b"1"}}

        last = self.random.choice([read(), put(self.key())])
        deep = last
        for _ in range(30):
            deep = nest([deep])
        long = b"k" * self.random.choice([4097, 65535])
        delete = {"request_delete_range": {"key": long, "range_end": long + b"\0", "prev_kv": True}}
        return {"success": self.random.choice([
            [*(read() for _ in range(127)), last],
            [deep],
            [*(nest([read()] * 33) for _ in range(33)), last],
            [nest([put(long)]), {"request_range": {"key": long}}, nest([delete])],
        ])}

    def compaction(self):
        return {"revision": self.past(), **self.some({"physical": lambda: True}, 0.3)}

    def lease(self):
        """A call that creates, removes or lists leases. No lease expires during a round."""
        lease = self.random.choice(LEASES)
        return self.random.choice([
            ("lease/grant", {"ID": lease, "TTL": 10_000}),
            ("lease/grant", {"ID": lease, "TTL": 10_000}),
            ("lease/revoke", {"ID": lease}),
            ("lease/keepalive", {"ID": lease}),
            ("lease/timetolive", {"ID": lease, "keys": True}),
            ("lease/leases", {}),
        ])

    def call(self):
        """The path and the request of any call except watches and compactions."""
        kind = self.random.random()
        if kind < 0.3:
            return "kv/range", self.range()
        if kind < 0.6:
            return "kv/put", self.put()
        if kind < 0.7:
            return "kv/deleterange", self.delete_range()
        if kind < 0.9:
            return "kv/txn", self.large_txn() if self.maybe(0.03) else self.txn()
        return self.lease()

    def watch(self):
        def start():
            return min(self.past(), self.revision + 2)

        request = {
            **self.keys(),
            **self.some({"start_revision": start}, 0.7),
            **self.some({"prev_kv": lambda: True, "fragment": lambda: True}, 0.5),
            **self.some({"progress_notify": lambda: True}, 0.1),
            **self.some({"filters": lambda: [self.random.choice(["NOPUT", "NODELETE"])]}, 0.2),
            **self.some({"watch_id": lambda: self.random.randint(0, 3)}, 0.2),
        }
        return request
