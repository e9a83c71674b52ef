//! Keeps the newest users and roles across a restart.
//!
//! A restarted node has the state of its snapshot until a leader tells it which later entries are committed. Without
//! this file, it would serve a deleted user meanwhile, or serve without any login.

use crate::node::data_folder::SideFiles;
use crate::store::SharedAccess;

pub(super) const FILE: &str = "access";

pub(super) fn load(files: SideFiles, has_cluster: bool) -> SharedAccess {
    // The file would then be left from a log that no longer exists.
    if !has_cluster {
        files.remove(FILE);
    }
    SharedAccess::durable(files.load(FILE), move |index, access| files.store(FILE, &(index, access)))
}
