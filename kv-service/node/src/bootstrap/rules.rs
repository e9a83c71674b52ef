//! The bootstrap rules that differ between the programs that run a node.

/// Each constructor takes the newest cluster version that the program supports.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub(super) newest_version: u32,
    pub(super) reserved_id: ReservedId,
    pub(super) renaming: Renaming,
    /// Whether a member refuses to start if most nodes in its list belong to another cluster.
    pub checks_listed_cluster: bool,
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
    /// A member keeps its name, and a new node uses a reserved id if there is one.
    pub const fn fixed_name(newest_version: u32) -> Self {
        Self {
            newest_version,
            reserved_id: ReservedId::IfOffered,
            renaming: Renaming::Refused,
            checks_listed_cluster: true,
        }
    }

    /// Like [`fixed_name`](Self::fixed_name), but a member may take a name that no other member has.
    pub const fn unique_name(newest_version: u32) -> Self {
        Self { renaming: Renaming::ToUnusedName, ..Self::fixed_name(newest_version) }
    }

    /// A node joins only under the id that was reserved for it, and its list matters only until then.
    pub const fn added_first(newest_version: u32) -> Self {
        Self {
            newest_version,
            reserved_id: ReservedId::Required,
            renaming: Renaming::ToUnusedName,
            checks_listed_cluster: false,
        }
    }

    /// Only its own id identifies a member.
    pub const fn any_name(newest_version: u32) -> Self {
        Self {
            newest_version,
            reserved_id: ReservedId::Never,
            renaming: Renaming::Allowed,
            checks_listed_cluster: false,
        }
    }
}
