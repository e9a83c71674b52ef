use super::*;
use crate::rng::Rng;

fn ids(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().map(|&bits| NodeId::new(bits).unwrap()).collect()
}

/// Calculates the same result as [`Quorum::reached`] in a simple way: tries each value, and counts the voters
/// of both sets that have reached this value.
fn naive_reached(quorum: &Quorum, values: &[u64]) -> u64 {
    let value_of = |voter: &NodeId| values[usize::try_from(voter.get()).unwrap()];
    let majority_reached = |set: &[NodeId], threshold: u64| {
        set.is_empty() || set.iter().filter(|voter| value_of(voter) >= threshold).count() > set.len() / 2
    };
    let all = quorum.voters();
    let reached = all.iter().map(value_of).filter(|&threshold| {
        majority_reached(&quorum.incoming, threshold) && majority_reached(&quorum.outgoing, threshold)
    });
    reached.max().unwrap_or(0)
}

#[test]
fn joint_quorums_of_up_to_seven_voters_match_a_naive_implementation() {
    let mut rng = Rng::new(7);
    for _ in 0..20_000 {
        let mut pick = || -> Vec<u64> { (1..=7).filter(|_| rng.below(2) == 1).collect() };
        let quorum = Quorum { incoming: ids(&pick()), outgoing: ids(&pick()) };
        let values: Vec<u64> = (0..8).map(|_| rng.below(5)).collect();
        let got = quorum.reached(|voter| values[usize::try_from(voter.get()).unwrap()]);
        assert_eq!(got, naive_reached(&quorum, &values), "{quorum:?} {values:?}");

        let votes: Vec<Option<bool>> =
            (0..8).map(|_| [None, Some(false), Some(true)][rng.below(3) as usize]).collect();
        let vote_of = |voter: NodeId| votes[usize::try_from(voter.get()).unwrap()];
        let wins = |set: &[NodeId], count_pending: bool| {
            let yes = set.iter().filter(|&&voter| vote_of(voter).unwrap_or(count_pending)).count();
            set.is_empty() || yes > set.len() / 2
        };
        let wins_both =
            |with_pending| wins(&quorum.incoming, with_pending) && wins(&quorum.outgoing, with_pending);
        let want = match (quorum.voters().is_empty(), wins_both(false), wins_both(true)) {
            (true, ..) | (_, _, false) => VoteResult::Lost,
            (_, true, _) => VoteResult::Won,
            (_, false, true) => VoteResult::Pending,
        };
        assert_eq!(quorum.vote(vote_of), want, "{quorum:?} {votes:?}");
    }
}
