//! Pins the file `takeovers`, in which a preferred leader has counted its takeovers since release 0.1.8.

use std::fs;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;

/// The file as release 0.1.8 writes it: the version, the count, and their CRC-32.
const ONE_TAKEOVER: [u8; 6] = [1, 1, 0x28, 0x13, 0xc5, 0x2f];
const TWO_TAKEOVERS: [u8; 6] = [1, 2, 0x92, 0x42, 0xcc, 0xb6];

#[tokio::test]
#[ignore = "slow: the second takeover waits for 20 seconds"]
async fn a_preferred_member_continues_the_takeover_count_of_release_0_1_8() {
    let mut cluster = Cluster::start(3);
    cluster.settle().await;
    let file = cluster.nodes[0].dir.join("takeovers");
    fs::write(&file, ONE_TAKEOVER).unwrap();
    cluster.nodes[0].restart_with(&["--preferred-leader"]);
    let client = cluster.client();
    let request = async {
        while !cluster.nodes[0].log().contains("requesting leadership") {
            // A member that has won an election requests nothing.
            if cluster.leader().await == 0 {
                drop(client.move_leader(None).await);
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    timeout(Duration::from_mins(2), request).await.expect("the member requests leadership");
    // The member counts a takeover before it logs the request.
    assert_eq!(fs::read(&file).unwrap(), TWO_TAKEOVERS);
}
