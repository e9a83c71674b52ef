//! Keeps what the transport has learned about moved members and their copies across restarts.

use raft_net::{Local, Places};
use tokio::sync::watch;

use super::data_folder::{SideFiles, SmallFile};

/// Returns the channel for the transport, and a task that stores its changes until the transport ends.
pub(super) fn keep(
    files: SideFiles,
    local: &Local,
) -> (watch::Sender<Places>, impl Future<Output = ()> + use<>) {
    let mut places: Places = files.load(SmallFile::Addresses).unwrap_or_default();
    let address = local.peer_address.clone();
    // An operator who moves this node lists its peers anew, perhaps on machines that have once run copies. A restart in
    // place says nothing about its list.
    if files.load::<String>(SmallFile::OwnAddress).is_some_and(|earlier| earlier != address) {
        places.forget_copies_at(&local.join);
    }
    let has_file = places != Places::default();
    let (sender, mut receiver) = watch::channel(places);
    if has_file {
        receiver.mark_changed();
    }
    let storing = async move {
        while receiver.changed().await.is_ok() {
            let places = receiver.borrow_and_update().clone();
            let is_needed = places != Places::default();
            files.update(SmallFile::Addresses, is_needed.then_some(places)).await;
            files.update(SmallFile::OwnAddress, is_needed.then_some(&address)).await;
        }
    };
    (sender, storing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::data_folder::DataFolder;
    use crate::node::network::anonymous;

    #[tokio::test]
    async fn a_copy_is_forgotten_only_if_this_node_has_moved_and_lists_its_address() {
        let dir = tempfile::tempdir().unwrap();
        let files = DataFolder::lock(dir.path()).unwrap().side_files();
        // The member at a:1 has a copy at b:1.
        let caught: Places = postcard::from_bytes(b"\x01\x01\x03a:1\x03a:1\x00\x01\x03b:1\x00").unwrap();
        files.store(SmallFile::Addresses, &caught);
        let starts =
            [("x:1", "b:1", true), ("x:1", "b:1", true), ("y:1", "a:1", true), ("z:1", "b:1", false)];
        for (own, listed, remembers) in starts {
            let local = Local { peer_address: own.into(), join: vec![listed.into()], ..anonymous("n") };
            let (sender, storing) = keep(files.clone(), &local);
            assert_eq!(*sender.borrow() == caught, remembers, "{own}");
            drop(sender);
            storing.await;
        }
    }
}
