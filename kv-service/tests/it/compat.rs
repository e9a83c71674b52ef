//! Tests that the Rust names and command lines of the first release still work.

use std::path::Path;

use clap::Parser;
use kv_service::config::{Cli, Command, Config, LogFormat};

#[test]
fn all_old_flags_of_run_are_fields_of_its_arguments() {
    let line = "kvd run --name a --dir d --client 0.0.0.0:1 --peer 0.0.0.0:2 --join h:2,i:2 --join-existing \
        --advertise-client h:1 --advertise-peer h:2 --election-timeout 1s --heartbeat 50ms --lease-drift 10 \
        --request-timeout 3s --max-clients 7 --request-memory 64MiB --snapshot-bytes 1MiB --snapshot-every 8 \
        --log-retain 9 --log-segment 1MiB --log warn,raft_net --log-format json";
    let Command::Run(mut args) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!() };
    assert_eq!((&*args.name, &*args.log, args.log_format), ("a", "warn,raft_net", LogFormat::Json));
    assert_eq!(args.dir, Path::new("d"));
    args.dir = "e".into();
    let config = Config::try_from(*args).unwrap();
    assert_eq!((&*config.dir, config.max_clients, config.join.len()), (Path::new("e"), 7, 1));
}

#[test]
fn all_old_flags_of_recover_are_fields_of_its_arguments() {
    let line = "kvd recover --dir d --yes --others-are-lost";
    let Command::Recover(args) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!() };
    assert_eq!((&*args.dir, args.yes, args.others_are_lost), (Path::new("d"), true, true));
}
