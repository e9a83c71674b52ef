//! Generates the messages of the etcd API from `proto`, if the feature `etcd` is enabled.

fn main() {
    println!("cargo::rerun-if-changed=proto");
    #[cfg(feature = "etcd")]
    etcd::generate();
}

#[cfg(feature = "etcd")]
mod etcd {
    const FILES: [&str; 9] = [
        "access.proto",
        "cluster.proto",
        "election.proto",
        "health.proto",
        "lease.proto",
        "lock.proto",
        "maintenance.proto",
        "store.proto",
        "watch.proto",
    ];
    const PACKAGES: [&str; 6] =
        [".authpb", ".etcdserverpb", ".grpc", ".mvccpb", ".v3electionpb", ".v3lockpb"];

    pub(crate) fn generate() {
        let files = protox::compile(FILES, ["proto"]).expect("the files in proto are valid");
        let mut json = pbjson_build::Builder::new();
        for file in &files.file {
            json.register_file_descriptor(file.clone());
        }
        // In etcd's JSON, the fields have the same names as in the `.proto` files.
        json.preserve_proto_field_names().ignore_unknown_fields();
        json.build(&PACKAGES).expect("the output directory is writable");
        let mut messages = prost_build::Config::new();
        messages.bytes(["."]).compile_fds(files).expect("the output directory is writable");
    }
}
