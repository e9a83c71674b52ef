use std::time::Duration;

use futures_util::FutureExt;

use super::*;
use crate::limits::eviction::EVICTION_INTERVAL;

const MIB: usize = 1 << 20;

/// Opens an account and reserves memory until the budget refuses.
fn greedy(budget: &Arc<Budget>, purpose: Use, share_bytes: usize) -> (Arc<Account>, Vec<Share>) {
    let account = budget.open_account();
    let shares = std::iter::from_fn(|| account.try_take(purpose, share_bytes)).collect();
    (account, shares)
}

/// Simulates a connection with a full socket, including the task that handles its eviction.
fn connect(budget: &Arc<Budget>) -> Arc<Account> {
    let account = budget.open_account();
    account.set_socket_full(true);
    let connection = Arc::clone(&account);
    tokio::spawn(async move { connection.evicted().await });
    account
}

fn is_evicted(account: &Account) -> bool {
    account.evicted().now_or_never().is_some()
}

#[test]
fn one_connection_gets_at_most_half_and_many_stay_within_the_budget() {
    for purpose in
        [Use::Arriving, Use::Running, Use::Results, Use::Pages, Use::Encoding, Use::Unread, Use::Open]
    {
        let budget = Budget::new(64 * MIB);
        let first = greedy(&budget, purpose, 64 << 10);
        assert!((budget.total() / 3..=budget.total() / 2).contains(&budget.used()), "{purpose:?}");
        let others: Vec<_> = (0..100).map(|_| greedy(&budget, purpose, 64 << 10)).collect();
        assert!(budget.used() <= budget.total(), "{purpose:?}");
        assert!(budget.open_account().admits(Use::Running, 1000), "{purpose:?}");
        drop((first, others));
        assert_eq!((budget.used(), budget.accounts().len()), (0, 0));
    }
}

#[test]
fn unauthenticated_clients_leave_memory_for_others() {
    let budget = Budget::new(64 * MIB);
    let _anonymous: Vec<_> = (0..10).map(|_| greedy(&budget, Use::Anonymous, MIB)).collect();
    assert_eq!(budget.used.sum(&[Use::Anonymous]), MAX_ANONYMOUS_REQUEST_BYTES);
    assert!(budget.open_account().admits(Use::Arriving, 4 * MIB));
}

// A hoarder is a connection that holds on to memory while other connections' reservations are refused.
#[tokio::test(start_paused = true)]
async fn the_largest_hoarder_is_evicted_even_if_the_refused_client_has_left() {
    for purpose in [Use::Arriving, Use::Unread, Use::Open] {
        let budget = Budget::new(64 * MIB);
        tokio::spawn(Arc::clone(&budget).evict_hoarders());
        let [large, small] = [(); 2].map(|()| connect(&budget));
        let _shares = [large.charge(purpose, 120 * MIB), small.charge(purpose, 8 * MIB)];
        assert!(!large.admits(purpose, MIB));
        sleep(Duration::from_secs(5)).await;
        assert!(!is_evicted(&large), "no other client needs the memory");
        assert!(!budget.open_account().admits(purpose, MIB));
        sleep(Duration::from_secs(5)).await;
        assert_eq!((is_evicted(&large), is_evicted(&small), budget.evictions()), (true, false, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn hitting_a_per_connection_limit_does_not_evict_slow_readers() {
    for purpose in [Use::Running, Use::Results, Use::Open] {
        let budget = Budget::new(256 * MIB);
        tokio::spawn(Arc::clone(&budget).evict_hoarders());
        let slow = connect(&budget);
        let _unread = slow.charge(Use::Unread, 4 * MIB);
        let at_limit = greedy(&budget, purpose, 1 << 10);
        sleep(Duration::from_secs(5)).await;
        assert!(!at_limit.0.admits(purpose, MIB));
        drop(at_limit);
        assert!(!budget.open_account().admits(purpose, budget.total()));
        sleep(Duration::from_secs(5)).await;
        assert_eq!(budget.evictions(), 0, "{purpose:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn small_hoarders_are_evicted_for_a_client_with_many_watches() {
    let budget = Budget::new(256 * MIB);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let watching = connect(&budget);
    let _watches = watching.charge(Use::Open, 50 * MIB);
    let _unread: Vec<_> = (0..206).map(|_| connect(&budget).charge(Use::Unread, MIB)).collect();
    assert!(!watching.admits(Use::Unread, 3 * MIB));
    sleep(Duration::from_secs(5)).await;
    assert_eq!((is_evicted(&watching), budget.evictions()), (false, 80));
}

#[tokio::test(start_paused = true)]
async fn hoarders_are_evicted_for_a_response_larger_than_their_total() {
    let budget = Budget::new(256 * MIB);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let _unread: Vec<_> = (0..25).map(|_| connect(&budget).charge(Use::Unread, 4 * MIB)).collect();
    assert!(!budget.open_account().admits(Use::Results, 160 * MIB));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(budget.evictions(), 20);
}

#[test]
fn collected_pages_leave_memory_for_the_next_page() {
    for mebibytes in 16..32 {
        let (account, _pages) = greedy(&Budget::new(mebibytes * MIB), Use::Pages, 3 * MIB);
        assert!(account.admits(Use::Unread, MIB), "{mebibytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_clients_and_those_that_wait_for_the_node_stay_connected() {
    let budget = Budget::new(64 * MIB);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let [busy, waiting, watching, other] = [(); 4].map(|()| connect(&budget));
    let _shares = [waiting.charge(Use::Running, 50 * MIB), watching.charge(Use::Open, 30 * MIB)];
    let taking = tokio::spawn(async move { other.take(Use::Unread, MIB).await });
    for _ in 0..20 {
        let _responses = busy.charge(Use::Unread, 50 * MIB);
        sleep(Duration::from_millis(300)).await;
        busy.record_transfer(20 * MIB);
    }
    assert_eq!((budget.evictions(), taking.is_finished()), (0, false));
    assert_eq!(taking.await.unwrap().bytes(), MIB);
}

#[tokio::test(start_paused = true)]
async fn a_client_is_not_evicted_while_the_node_encodes_its_response() {
    use crate::memory::Clients;

    let budget = Budget::new(64 * MIB);
    budget.limit_to(4 << 20, false);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let reader = connect(&budget);
    let stream = crate::service::Backpressure::new(Arc::clone(&reader));
    let reserved = stream.try_reserve(2 * MIB).unwrap();
    let other = budget.open_account();
    let waiting = tokio::spawn(async move { other.take(Use::Unread, MIB).await });
    sleep(Duration::from_secs(5)).await;
    assert!(!waiting.is_finished(), "the reservation uses the memory");
    assert_eq!(budget.evictions(), 0);

    let _unread = stream.count(vec![0; 2 * MIB]);
    drop(reserved);
    sleep(Duration::from_secs(5)).await;
    assert!(is_evicted(&reader), "the bytes count as stalled once the client can read them");
}

/// Opens an account that holds memory which another connection is waiting for. No task handles its eviction.
fn shortage(purpose: Use) -> (Arc<Budget>, Arc<Account>, Share) {
    let budget = Budget::new(64 * MIB);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let account = budget.open_account();
    let share = account.charge(purpose, 120 * MIB);
    let other = budget.open_account();
    tokio::spawn(async move { other.take(Use::Unread, MIB).await });
    (budget, account, share)
}

#[tokio::test(start_paused = true)]
async fn a_scheduling_delay_does_not_evict_a_client() {
    for purpose in [Use::Arriving, Use::Unread] {
        let (budget, account, _share) = shortage(purpose);
        account.set_socket_full(purpose == Use::Unread);
        sleep(Duration::from_millis(2500)).await;
        account.record_transfer(64 << 10);
        assert!(!is_evicted(&account), "the client has sent or read in the meantime");
        assert_eq!(budget.evictions(), 0);

        sleep(Duration::from_secs(5)).await;
        assert!(is_evicted(&account), "the client has stopped");
        assert_eq!(budget.evictions(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_socket_that_turns_out_to_be_ready_just_after_the_interval_stays_open() {
    let (budget, account, _share) = shortage(Use::Unread);
    account.set_socket_full(true);
    sleep(EVICTION_INTERVAL + Duration::from_millis(5)).await;
    assert!(!is_evicted(&account));
    account.record_transfer(64 << 10);
    sleep(Duration::from_millis(500)).await;
    assert_eq!((is_evicted(&account), budget.evictions()), (false, 0));
}

#[tokio::test(start_paused = true)]
async fn a_client_is_not_evicted_for_a_result_that_the_node_has_not_tried_to_send() {
    let (budget, account, _result) = shortage(Use::Unread);
    sleep(Duration::from_millis(2500)).await;
    assert!(!is_evicted(&account));

    account.release_requested().await;
    account.end_stalled_streams(false, |_, _| (0, 0));
    assert_eq!((is_evicted(&account), budget.evictions()), (false, 0));
}

#[tokio::test(start_paused = true)]
async fn a_connection_with_streams_retries_its_socket_before_eviction() {
    let (budget, account, _share) = shortage(Use::Unread);
    let mut release_request = Box::pin(account.release_requested());
    assert!((&mut release_request).now_or_never().is_none());
    sleep(Duration::from_millis(1500)).await;
    assert!((&mut release_request).now_or_never().is_none(), "the connection is polled once more first");
    account.record_transfer(64 << 10);
    release_request.await;
    account.end_stalled_streams(true, |_, _| (0, 0));
    assert_eq!((is_evicted(&account), budget.evictions()), (false, 0));

    account.release_requested().await;
    account.end_stalled_streams(true, |_, _| (0, 0));
    assert_eq!((is_evicted(&account), budget.evictions()), (true, 1));
}

#[tokio::test(start_paused = true)]
async fn a_spared_connection_does_not_shield_a_smaller_hoarder() {
    for has_streams in [false, true] {
        let (budget, spared, _result) = shortage(Use::Unread);
        tokio::spawn(async move {
            if !has_streams {
                return spared.evicted().await;
            }
            loop {
                spared.release_requested().await;
                spared.end_stalled_streams(false, |_, _| (0, 0));
            }
        });
        let stalled = connect(&budget);
        let _unread = stalled.charge(Use::Unread, 8 * MIB);
        sleep(Duration::from_secs(5)).await;
        assert_eq!((is_evicted(&stalled), budget.evictions()), (true, 1), "streams: {has_streams}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_not_evicted_while_the_node_withholds_its_window() {
    let (_budget, account, _upload) = shortage(Use::Expected);
    let running = account.charge(Use::Running, 17 * MIB);
    sleep(Duration::from_secs(5)).await;
    assert!(!is_evicted(&account));

    drop(running);
    sleep(Duration::from_secs(5)).await;
    assert!(is_evicted(&account), "the bytes count as stalled once the client may send");
}

#[tokio::test(start_paused = true)]
async fn a_request_delayed_by_the_node_is_not_evicted() {
    use crate::memory::Clients;

    let budget = Budget::new(64 * MIB);
    budget.limit_to(4 << 20, false);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let [running, delayed, other] = [(); 3].map(|()| connect(&budget));
    let _shares = [running.charge(Use::Running, 2 * MIB), delayed.charge(Use::Arriving, 2 * MIB)];
    let waiting = Arc::clone(&delayed);
    let waiting = tokio::spawn(async move { waiting.reserve_upfront(2 * MIB).await });
    tokio::spawn(async move { other.reserve_upfront(MIB).await });
    sleep(Duration::from_secs(5)).await;
    assert_eq!(budget.evictions(), 0);
    waiting.abort();
    sleep(Duration::from_secs(5)).await;
    assert!(is_evicted(&delayed), "the bytes count as stalled while the node waits for the client");
}

#[tokio::test(start_paused = true)]
async fn a_large_request_waits_on_a_saturated_connection_without_eviction() {
    let budget = Budget::new(64 * MIB);
    tokio::spawn(Arc::clone(&budget).evict_hoarders());
    let account = connect(&budget);
    let running = account.charge(Use::Running, 17 * MIB);
    let _arrived = account.charge(Use::Arriving, 30 * MIB);
    let other = budget.open_account();
    tokio::spawn(async move { other.reserve_upfront(20 * MIB).await });
    assert!(timeout(Duration::from_secs(5), account.start_large_request(MIB)).await.is_err());
    assert_eq!(budget.evictions(), 0);
    drop(running);
    assert!(account.start_large_request(MIB).now_or_never().is_some());
}

#[test]
fn large_requests_leave_memory_for_small_requests_and_responses() {
    let (account, _requests) = greedy(&Budget::new(256 * MIB), Use::Running, 64 << 10);
    assert!(account.is_saturated());
    let small: Vec<_> = (0..500).map(|_| account.try_take(Use::Running, 4096)).collect();
    assert!(small.iter().all(Option::is_some) && account.admits(Use::Results, 16 * MIB));
}

#[tokio::test(start_paused = true)]
async fn a_suspended_waiter_does_not_block_its_connection() {
    let (account, shares) = greedy(&Budget::new(64 * MIB), Use::Unread, MIB);
    let [mut suspended, mut other] = [(); 2].map(|()| Box::pin(account.take(Use::Unread, MIB)));
    assert!((&mut suspended).now_or_never().is_none() && (&mut other).now_or_never().is_none());
    drop(shares);
    assert!(timeout(Duration::from_secs(5), other).await.is_ok());
}

#[tokio::test]
async fn exhaustion_closes_the_newest_connections_but_not_probes_or_operators() {
    let budget = Budget::new(64 * MIB);
    let accounts: Vec<_> = (0..200).map(|_| budget.open_account()).collect();
    accounts[199].mark_restricted();
    crate::memory::Clients::close_some(&*budget);
    assert!(is_evicted(&accounts[198]) && !is_evicted(&accounts[199]));
}

#[test]
fn connections_with_a_backlog_of_reads_leave_memory_for_a_single_read() {
    let budget = Budget::new(16 * MIB);
    let mut unread = Vec::new();
    for _ in 0..100 {
        let account = budget.open_account();
        let _backlog = [account.retry_read(), account.retry_read()];
        unread.extend((0..2).filter_map(|_| account.try_take(Use::Unread, MIB)));
    }
    assert!((50..200).contains(&unread.len()));
    let quiet = budget.open_account();
    let _read = quiet.retry_read();
    assert!(quiet.admits(Use::Unread, MIB));
}
