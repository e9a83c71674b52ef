//! Prints the results of the comparison as Markdown or JSON.

use super::loads::Load;
use super::results::{Results, Round, Rounds, SERVERS, Server, ratio};
use crate::markdown::{cell, factor, figure, print_table, time};

pub(super) fn print(results: &Results) {
    let header = [
        "minimal client",
        "etcd, per second",
        "kvd, per second",
        "kvd / etcd",
        "etcd, p50",
        "kvd, p50",
        "etcd, p99",
        "kvd, p99",
    ];
    table(results, false, &header, |_, both| {
        let percentiles = [50, 99].map(|percent| both.map(|rounds| cell(rounds.percentile(percent), time)));
        [rates(both), percentiles.concat()].concat()
    });
    let header =
        ["CPU time per operation", "etcd", "kvd", "etcd / kvd", "consensus thread's share on kvd's leader"];
    table(results, false, &header, |_, both| {
        let [etcd, kvd] = both.map(Rounds::cpu_per_operation);
        let share = cell(both[1].main_thread_share(), |share| format!("{:.0} %", share * 100.0));
        vec![cell(etcd, time), cell(kvd, time), cell(ratio(etcd, kvd), factor), share]
    });
    let header = [
        "beside noise",
        "etcd, per second",
        "kvd, per second",
        "kvd / etcd",
        "etcd, p99 (against alone)",
        "kvd, p99 (against alone)",
        "etcd, longest",
        "kvd, longest",
    ];
    table(results, true, &header, |load, both| {
        let mut cells = rates(both);
        for (noisy, alone) in both.into_iter().zip(results.of(load, false)) {
            let p99 = noisy.percentile(99);
            let growth = ratio(p99, alone.percentile(99)).map(|growth| format!(" ({})", factor(growth)));
            cells.push(cell(p99, time) + &growth.unwrap_or_default());
        }
        cells.extend(both.map(|rounds| cell(rounds.longest(), time)));
        cells
    });
    println!();
    for server in SERVERS.into_iter().filter(|&server| results.of_server(server).next().is_some()) {
        print_failures(results, server);
    }
}

/// Prints a line of JSON for each load and server.
pub(super) fn print_json(results: &Results) {
    for server in SERVERS {
        for (load, rounds) in results.of_server(server) {
            let line = serde_json::json!({
                "server": server.to_string(),
                "load": load,
                "per_second": rounds.rate(),
                "cpu_seconds_per_operation": rounds.cpu_per_operation(),
                "failures": rounds.sum(|round| round.tally.failures),
            });
            println!("{line}");
        }
    }
}

fn table(
    results: &Results,
    noisy: bool,
    header: &[&str],
    cells: impl Fn(Load, [Rounds<'_>; 2]) -> Vec<String>,
) {
    let loads = results.loads(noisy);
    let row = |load: Load| [vec![load.title(false)], cells(load, results.of(load, noisy))].concat();
    if !loads.is_empty() {
        print_table(header, loads.into_iter().map(row));
    }
}

fn rates(both: [Rounds<'_>; 2]) -> Vec<String> {
    let [etcd, kvd] = both.map(Rounds::rate);
    vec![cell(etcd, figure), cell(kvd, figure), cell(ratio(kvd, etcd), factor)]
}

fn print_failures(results: &Results, server: Server) {
    let failures = |round: &Round| round.tally.failures;
    let terms = |round: &Round| round.new_terms as usize;
    let total = |figure: fn(&Round) -> usize| -> usize {
        results.of_server(server).map(|(_, rounds)| rounds.sum(figure)).sum()
    };
    let refused = total(|round| round.noise.failures);
    let noise = match refused + total(|round| round.noise.successes) {
        0 => String::new(),
        batches => format!(", {refused} of {batches} batches of noise refused"),
    };
    println!("* {server}: {} failed operations, {} new terms{noise}.", total(failures), total(terms));
    for (title, rounds) in results.of_server(server) {
        let (failures, terms) = (rounds.sum(failures), rounds.sum(terms));
        if failures + terms > 0 {
            println!("  * {title}: {failures} failed operations, {terms} new terms.");
        }
    }
}
