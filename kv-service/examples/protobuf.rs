//! An inventory whose commands and state are protobuf messages. Version 2 adds a field to each, in a rolling upgrade.
//!
//! The messages are written by hand here. With prost-build, call `btree_map(["."])`, so that equal states encode equally.
//!
//! `cargo run -p kv-service --example protobuf`

use std::collections::BTreeMap;

use kv_service::replica::Consistency::Linearizable;
use kv_service::replica::{
    Application, ApplyError, Encodable, OldVersion, Options, ProposeError, ReplicaBuilder,
};
use prost::Message;

macro_rules! encode_with_prost {
    ($($message:ty),*) => {$(
        impl Encodable for $message {
            fn encode_bytes(&self) -> Result<Vec<u8>, ApplyError> {
                Ok(self.encode_to_vec())
            }

            fn decode_bytes(bytes: &[u8]) -> Result<Self, ApplyError> {
                Ok(Self::decode(bytes)?)
            }
        }
    )*};
}

encode_with_prost!(v1::Deliver, v1::Inventory, Deliver, Inventory);

/// The previous release. A real program contains only its own version.
mod v1 {
    use super::{Application, BTreeMap, Message};

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Deliver {
        #[prost(string, tag = "1")]
        pub(crate) item: String,
        #[prost(uint32, tag = "2")]
        pub(crate) count: u32,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Inventory {
        #[prost(btree_map = "string, uint32", tag = "1")]
        stock: BTreeMap<String, u32>,
    }

    impl Application for Inventory {
        type Command = Deliver;
        type Reply = u32;

        fn apply(&mut self, Deliver { item, count }: Deliver) -> u32 {
            let stock = self.stock.entry(item).or_default();
            *stock = stock.saturating_add(count);
            *stock
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct Deliver {
    #[prost(string, tag = "1")]
    item: String,
    #[prost(uint32, tag = "2")]
    count: u32,
    /// New in version 2.
    #[prost(string, optional, tag = "3")]
    shelf: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Inventory {
    #[prost(btree_map = "string, uint32", tag = "1")]
    stock: BTreeMap<String, u32>,
    /// New in version 2.
    #[prost(btree_map = "string, string", tag = "2")]
    shelves: BTreeMap<String, String>,
}

impl Application for Inventory {
    type Command = Deliver;
    type Reply = u32;
    const VERSION: u32 = 2;

    fn apply(&mut self, Deliver { item, count, shelf }: Deliver) -> u32 {
        if let Some(shelf) = shelf {
            self.shelves.insert(item.clone(), shelf);
        }
        let stock = self.stock.entry(item).or_default();
        *stock = stock.saturating_add(count);
        *stock
    }

    /// Protobuf omits an unset field, so the new types read and write version 1 too. An old binary would silently drop a
    /// field that is set, and so get another state. Such a command must therefore wait for version 2.
    fn old_version(_version: u32) -> Option<OldVersion<Self>> {
        let to_old = |command: &Deliver| command.shelf.is_none().then(|| command.clone());
        Some(OldVersion::commands(|command| command, to_old))
    }
}

fn bolts(count: u32, shelf: Option<&str>) -> Deliver {
    Deliver { item: "bolt".to_owned(), count, shelf: shelf.map(str::to_owned) }
}

#[tokio::main]
async fn main() -> Result<(), ApplyError> {
    let dir = tempfile::tempdir()?;
    let all = Options::on_loopback(dir.path(), 3)?;
    let mut old = Vec::new();
    for options in &all {
        old.push(ReplicaBuilder::new(options.clone()).start(v1::Inventory::default()).await?);
    }
    old[0].execute(&v1::Deliver { item: "bolt".to_owned(), count: 10 }).await?;

    let mut new = Vec::new();
    for (replica, options) in old.into_iter().zip(all) {
        replica.stop().await?;
        let upgraded = ReplicaBuilder::new(options).start(Inventory::default()).await?;
        upgraded.compared().await?;
        println!("without the new field: {:?}", upgraded.execute(&bolts(1, None)).await?);
        let shelved = upgraded.execute(&bolts(100, Some("B4"))).await;
        println!("with the new field: {shelved:?}");
        new.push(upgraded);
        assert_eq!(shelved, if new.len() < 3 { Err(ProposeError::TooNew { version: 1 }) } else { Ok(113) });
    }
    for replica in &new {
        let inventory = replica.read(Linearizable, Inventory::clone).await?;
        println!("{inventory:?}");
        assert_eq!((inventory.stock["bolt"], &*inventory.shelves["bolt"]), (113, "B4"));
    }
    for replica in new {
        replica.stop().await?;
    }
    Ok(())
}

#[test]
fn the_example_runs() {
    main().unwrap();
}

#[test]
#[cfg(feature = "testing")]
fn the_upgrade_survives_faults() {
    use kv_service::replica::simulation::{Dice, Simulation};

    let old = |dice: &mut Dice, _: &_| v1::Deliver { item: "nut".to_owned(), count: dice.below(9) as u32 };
    let new =
        |dice: &mut Dice, _: &_| bolts(dice.below(9) as u32, dice.pick(&[None, Some("A1"), Some("B4")]));
    Simulation::new(Inventory::default, new)
        .upgrade_from(v1::Inventory::default, old)
        .seeds(0..1)
        .run()
        .unwrap();
}
