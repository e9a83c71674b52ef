//! Finds the users who granted leases. A lease records only a hash of its granter's name.

use std::collections::BTreeMap;

use kv_client::command::{AccessError, UserId};

use crate::Store;
use crate::keys::granter_id;

impl Store {
    /// The granters of those `leases` whose granter `viewer` may know: every one for the role `root`, and otherwise
    /// only the viewer. `None` stands for a deleted user.
    ///
    /// # Errors
    /// The viewer is not logged in.
    pub fn lease_owners(
        &self,
        viewer: UserId,
        leases: &[u64],
    ) -> Result<BTreeMap<u64, Option<&str>>, AccessError> {
        let access = self.access();
        let is_root = access.rights(viewer)?.everything().is_ok();
        let names = if is_root {
            Vec::from_iter(access.users_by_name().into_iter().map(|(name, ..)| name))
        } else {
            Vec::from_iter(access.name(viewer))
        };
        let names = BTreeMap::from_iter(names.into_iter().map(|name| (granter_id(name), name)));
        let mut owners = BTreeMap::new();
        for lease in leases.iter().filter_map(|id| self.lease(*id)) {
            let owner = names.get(&lease.granter).copied();
            if lease.granter != 0 && (is_root || owner.is_some()) {
                owners.insert(lease.id, owner);
            }
        }
        Ok(owners)
    }
}
