//! The bootstrap rules that differ between `kvd run`, `kvd etcd` and `Replica`.

#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    pub(super) reserved_id: ReservedId,
    pub(super) renaming: Renaming,
    /// Whether a member refuses to start if most nodes in its `--join` list belong to another cluster.
    pub(crate) checks_listed_cluster: bool,
}

/// Whether a new node joins under an id that its cluster has reserved for it.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReservedId {
    Never,
    /// Use a reserved id if there is one. Otherwise, the node keeps its own id and the operator can add it later.
    IfOffered,
    Required,
}

/// Whether a member may start under a name that differs from its recorded one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Renaming {
    Refused,
    ToUnusedName,
    Allowed,
}

impl Rules {
    pub(crate) const KVD: Self =
        Self { reserved_id: ReservedId::IfOffered, renaming: Renaming::Refused, checks_listed_cluster: true };

    /// With `--machines`, a node is named after its address, which can change.
    pub(crate) const MACHINES: Self = Self { renaming: Renaming::ToUnusedName, ..Self::KVD };

    pub(crate) const ETCD: Self = Self {
        reserved_id: ReservedId::Required,
        renaming: Renaming::ToUnusedName,
        checks_listed_cluster: false,
    };

    /// Allows renaming, because a replica's name defaults to its address and so changes whenever it moves.
    pub(crate) const LIBRARY: Self =
        Self { reserved_id: ReservedId::Never, renaming: Renaming::Allowed, checks_listed_cluster: false };
}
