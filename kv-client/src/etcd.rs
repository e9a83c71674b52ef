//! The messages of the etcd v3 API, as Protocol Buffers and as JSON.
//!
//! Each module has the name of a Protocol Buffers package. The directory `proto` contains the
//! definitions of the messages. A node serves the etcd API on the same port as the native
//! [`protocol`](crate::protocol).
#![allow(missing_docs, reason = "the names and their meaning are those of etcd")]
#![allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    clippy::use_self,
    unused_qualifications,
    reason = "generated code"
)]

/// Defines a module that contains the generated code for one Protocol Buffers package.
macro_rules! package {
    ($name:ident) => {
        package!($name, stringify!($name));
    };
    ($name:ident, $package:expr) => {
        pub mod $name {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
            include!(concat!(env!("OUT_DIR"), "/", $package, ".serde.rs"));
        }
    };
}

package!(authpb);
package!(etcdserverpb);
package!(health, "grpc.health.v1");
package!(mvccpb);
package!(v3electionpb);
package!(v3lockpb);
