//! Tests many concurrent requests on one connection.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::fake::{Action, Fake};

#[tokio::test(start_paused = true)]
async fn replies_in_any_order_reach_their_callers() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    for number in 0..200_u32 {
        client.put(&number.to_be_bytes(), number.to_string().as_bytes()).await.unwrap();
    }
    let before = fake.seen().len();
    fake.script(|_| Action::Hold);
    let mut callers = JoinSet::new();
    for number in 0..200_u32 {
        let client = client.clone();
        callers.spawn(async move {
            let response = client.get(&number.to_be_bytes()).await.unwrap();
            assert_eq!(response.value.unwrap().bytes, number.to_string());
        });
    }
    fake.wait_for(before + 200).await;
    fake.release();
    while let Some(joined) = callers.join_next().await {
        joined.unwrap();
    }
    assert_eq!(fake.state().dials, [0]);
}

#[tokio::test(start_paused = true)]
async fn requests_above_the_limit_of_a_connection_wait_and_are_served() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    client.get(b"k").await.unwrap();
    let before = fake.seen().len();
    fake.script(|_| Action::Hold);
    let mut callers = JoinSet::new();
    for _ in 0..5000 {
        let client = client.clone();
        callers.spawn(async move { client.get(b"k").await });
    }
    fake.wait_for(before + 1024).await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(fake.seen().len(), before + 1024);
    fake.script(|_| Action::Serve);
    fake.release();
    while let Some(joined) = callers.join_next().await {
        joined.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn large_values_and_small_requests_share_a_connection() {
    let fake = Fake::three();
    let client = fake.client(&["n0"]);
    let mut callers = JoinSet::new();
    for number in 0..16_u8 {
        let client = client.clone();
        callers.spawn(async move {
            let value = vec![number; if number % 2 == 0 { 1 << 20 } else { 10 }];
            client.put(&[b'k', number], &value).await.unwrap();
            let response = client.get(&[b'k', number]).await.unwrap();
            assert!(response.value.unwrap().bytes == value);
        });
    }
    while let Some(joined) = callers.join_next().await {
        joined.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn writes_are_applied_once_although_connections_break_often() {
    let fake = Fake::three();
    let mut count = 0;
    fake.script(move |_| {
        count += 1;
        match count % 7 {
            0 => Action::ServeAndClose,
            3 => Action::Close,
            _ => Action::Serve,
        }
    });
    let client = fake.client(&["n0", "n1", "n2"]);
    let mut callers = JoinSet::new();
    for _ in 0..40 {
        let client = client.clone();
        callers.spawn(async move { client.increment(b"n", 1).await });
    }
    while let Some(joined) = callers.join_next().await {
        joined.unwrap().unwrap();
    }
    assert_eq!(fake.state().store.value(b"n"), Some(&b"40"[..]));
}
