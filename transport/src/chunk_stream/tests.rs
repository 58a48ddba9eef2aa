//! Tests of the framing, on in-memory connections.

use super::*;
use futures::{FutureExt, StreamExt};
use std::time::Duration;
use tokio::io::duplex;
use tokio::time::timeout;

/// Version 1 of a frame with `reply(7, "abc")`.
const FRAME: &[u8] = b"\0\0\0\x02\0\0\0\x03\x08\x07abc";

fn reply(id: u64, data: impl Into<Bytes>) -> ReadReply {
    ReadReply { id, data: data.into(), ..ReadReply::default() }
}

#[tokio::test(start_paused = true)]
async fn the_bytes_of_a_frame_do_not_change() {
    let (near, mut far) = duplex(64);
    let (sender, mut replies) = frames::split::<ReadReply>(Box::new(near));
    sender.send(reply(7, "abc")).await.expect("send");
    let mut sent = [0; FRAME.len()];
    far.read_exact(&mut sent).await.expect("read");
    assert_eq!(sent, FRAME);
    far.write_all(&[&[0xff; 8], FRAME].concat()).await.expect("write");
    assert_eq!(replies.next().await.expect("a frame").expect("valid"), reply(7, "abc"));
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_learns_the_reason() {
    let (mut near, mut far) = duplex(64);
    let daemon = async {
        assert_eq!(read_preface(&mut far).await.expect("a preface"), ReadRequest::PREFACE);
        refuse(Box::new(far), "the credential was revoked").await.expect("send");
    };

    let (offered, ()) = tokio::join!(offer(&mut near, &ReadRequest::PREFACE), daemon);

    assert_eq!(offered.expect_err("refused").to_string(), "the credential was revoked");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_send_and_a_long_pause_leave_the_stream_intact() {
    let (near, far) = duplex(1024);
    let (sender, _input) = frames::split::<ReadReply>(Box::new(near));
    let (_output, mut replies) = frames::split::<ReadReply>(Box::new(far));
    let long = reply(1, vec![9; 100_000]);
    assert!(sender.send(long.clone()).now_or_never().is_none());
    assert_eq!(replies.next().await.expect("a frame").expect("valid"), long);
    assert!(timeout(Duration::from_secs(100), replies.next()).await.is_err());
    sender.send(ReadReply::default()).await.expect("send");
    assert_eq!(replies.next().await.expect("a frame").expect("valid"), ReadReply::default());
}

#[tokio::test(start_paused = true)]
async fn bad_input_and_a_dead_peer_end_the_stream() {
    let inputs: [(&[u8], &str); 4] = [
        (b"\x7f\0\0\0\0\0\0\0", "exceeds"),
        (FRAME, "unexpected payload"),
        (b"\0\0\0\x01\0\0\0\0\xff", "decode"),
        (&FRAME[..9], "no progress"),
    ];

    for (input, cause) in inputs {
        let (near, mut far) = duplex(64);
        let (sender, mut requests) = frames::split::<ReadRequest>(Box::new(near));
        far.write_all(input).await.expect("write");
        let status = requests.next().await.expect("a result").expect_err("invalid");
        assert!(status.message().contains(cause), "{status}");
        assert!(requests.next().await.is_none());
        assert_eq!(
            sender.send(reply(1, vec![0; 100])).await.expect_err("nothing is read").kind(),
            io::ErrorKind::TimedOut
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_receiver_of_a_starved_append_sends_quick_keep_alives_for_a_while() {
    let (near, mut far) = duplex(1024);
    let (_sender, mut requests) = frames::split::<AppendRequest>(Box::new(near));
    far.write_all(&FRAME[..9]).await.expect("write");

    let mut keep_alives_in = async |millis| {
        assert!(timeout(Duration::from_millis(millis), requests.next()).await.is_err());
        far.read(&mut [0; 1024]).now_or_never().map_or(0, |read| read.expect("read") / 8)
    };
    assert_eq!(keep_alives_in(1100).await, 2);
    assert_eq!(keep_alives_in(7000).await, 14);
    assert_eq!(keep_alives_in(2000).await, 0);
}
