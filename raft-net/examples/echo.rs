//! Uses raft-net alone: two transports on loopback carry a Raft message, and an application's stream on the same port.
//! Run it with `cargo run -p raft-net --example echo`

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use raft_core::configuration::{Configuration, Member, MemberRole};
use raft_core::message::{Message, RequestVoteResponse};
use raft_core::transport::{Transport, TransportEvent};
use raft_core::{ClusterId, NodeId, Term};
use raft_net::connector::{PeerConnector, TcpListener};
use raft_net::{ExtraOptions, Local, NetTransport, Options};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc::{Receiver, channel};

type Node = (Local, NetTransport, Receiver<TransportEvent>);

/// Starts a transport on a free port. It sends each stream's bytes back to the node that has opened the stream.
async fn start(id: u64, name: &str) -> Result<Node, Box<dyn Error>> {
    let listener = Box::new(TcpListener::bind_for_peers("127.0.0.1:0").await?);
    let local = Local {
        node_id: NodeId::new(id).expect("not zero"),
        name: name.to_owned(),
        peer_address: listener.local_addr()?.to_string(),
        client_address: String::new(),
        cluster_id: Some(ClusterId(1)),
        join: Vec::new(),
    };
    let ((event_sender, events), (stream_sender, mut streams)) = (channel(64), channel(4));
    let (options, connector) = (Options::default(), Arc::new(PeerConnector));
    let mut extra = ExtraOptions::default();
    extra.streams = Some(stream_sender);
    let transport =
        NetTransport::start_with(local.clone(), options, extra, connector, listener, event_sender);
    tokio::spawn(async move {
        while let Some(opened) = streams.recv().await {
            let (mut reader, mut writer) = tokio::io::split(opened.stream);
            tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
        }
    });
    Ok((local, transport, events))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let (ann, mut at_ann, _events) = start(1, "ann").await?;
    let (bob, _at_bob, mut events) = start(2, "bob").await?;
    // A transport connects to the members of its configuration.
    let members = [&ann, &bob].map(|local| {
        let Local { node_id: id, name, peer_address, client_address, .. } = local.clone();
        Member { id, role: MemberRole::Voter, newest_version: 1, name, peer_address, client_address }
    });
    at_ann.set_configuration(&Arc::new(Configuration::new(1, members.into())?));

    let vote = Message::RequestVoteResponse(RequestVoteResponse { term: Term(7), granted: true, pre: false });
    at_ann.send(bob.node_id, vote.clone())?;
    let limit = Duration::from_secs(30);
    let event = tokio::time::timeout(limit, events.recv()).await?;
    let Some(TransportEvent::Message { from, message }) = event else { panic!("expected a message") };
    assert_eq!((from, message), (ann.node_id, vote));
    println!("bob has received the vote of ann");

    let opened = raft_net::open_stream(&PeerConnector, &bob.peer_address, &ann, limit).await?;
    let (mut stream, mut echo) = (opened.ok_or("bob is too old for streams")?.stream, [0; 5]);
    stream.write_all(b"hello").await?;
    stream.read_exact(&mut echo).await?;
    assert_eq!(&echo, b"hello");
    println!("ann has received the echo {:?}", str::from_utf8(&echo)?);
    Ok(())
}
