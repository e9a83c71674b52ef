//! Checks that a misbehaving (*noisy*) client caused no election, no lost lease and no excessive memory use.

use crate::nodes::name;
use crate::phase::{MIB, Phase};

/// Returns the description of each violation in a phase that has noise, but no fault.
pub(crate) fn judge_noise(phase: &Phase) -> Vec<String> {
    let mut violations = phase.failures.clone();
    if phase.sent == 0 {
        violations.push("the noisy client sent no requests".to_owned());
    }
    if phase.terms > phase.transfers {
        violations.push(format!(
            "an election occurred: the term increased by {}, expected {}",
            phase.terms, phase.transfers
        ));
    }
    violations.extend(phase.lost_leases.iter().map(|owner| format!("{owner} lost a lease that it renewed")));
    for (node, memory) in phase.memory.iter().enumerate().filter(|(_, memory)| memory.peak > memory.allowed())
    {
        let [peak, allowed, data] = [memory.peak, memory.allowed(), memory.data].map(|bytes| bytes / MIB);
        violations.push(format!(
            "{} used {peak} MiB with {data} MiB of data, expected at most {allowed} MiB",
            name(node)
        ));
    }
    violations.iter().map(|what| format!("noise {} at {}: {what}", phase.kind, phase.target)).collect()
}
