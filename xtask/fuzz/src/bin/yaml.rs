//! The fuzz target `yaml`.
#![no_main]

use kv_service::fuzz::Target;

fuzz::target!(Target::YAML.check, Target::YAML.seeds);
