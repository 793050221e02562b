use tokio::io::{DuplexStream, duplex};

use super::super::frame::tests::{Encoder, reset};
use super::*;

/// Returns the client side of a connection whose streams echo their input.
fn client() -> (DuplexStream, tokio::task::JoinHandle<Result<(), SpdyError>>) {
    let (here, there) = duplex(64);
    let repeat = |mut opened: mpsc::Receiver<Stream>| async move {
        while let Some(mut stream) = opened.recv().await {
            if stream.headers["kind"] == "last" {
                stream.output.send(b"bye").await.expect("sent");
                return stream.output.finish().await;
            }
            tokio::spawn(async move {
                while let Ok(Some(part)) = stream.input.next().await {
                    stream.output.send(&part).await.expect("sent");
                }
                stream.output.finish().await;
                // The stream's slot is free again.
            });
        }
    };
    (here, tokio::spawn(async move { serve(there, repeat).await }))
}

async fn expect(client: &mut DuplexStream, frames: &[Bytes]) {
    for frame in frames {
        let mut bytes = vec![0; frame.len()];
        client.read_exact(&mut bytes).await.expect("a frame");
        assert_eq!(bytes, frame[..]);
    }
}

#[tokio::test]
async fn streams_are_independent_and_flushed_before_close() {
    let (mut client, served) = client();
    let mut encoder = Encoder::default();
    let say = async |client: &mut DuplexStream, bytes: &[u8]| {
        client.write_all(bytes).await.expect("sent");
    };
    say(&mut client, &encoder.open(1, &[("kind", "echo")])).await;
    say(&mut client, &encoder.open(3, &[("kind", "echo")])).await;
    expect(&mut client, &[frame::reply(1, true), frame::reply(3, false)]).await;
    say(&mut client, &frame::data(3, b"three", false)).await;
    expect(&mut client, &[frame::data(3, b"three", false)]).await;
    say(&mut client, &frame::data(1, b"one", true)).await;
    expect(&mut client, &[frame::data(1, b"one", false), frame::data(1, b"", true)]).await;
    say(&mut client, &frame::ping(7)).await;
    expect(&mut client, &[frame::ping(7)]).await;
    say(&mut client, &encoder.open(5, &[("kind", "last")])).await;
    let end = [frame::reply(5, false), frame::data(5, b"bye", false), frame::data(5, b"", true)];
    expect(&mut client, &end).await;
    drop(client);
    served.await.expect("no panic").expect("all was said");
}

#[tokio::test]
async fn stream_over_the_limit_is_refused_until_another_is_reset() {
    let (client, _served) = client();
    let (mut reader, mut writer) = split(client);
    let most = PORT_FORWARD_STREAMS.get() as u32;
    let mut encoder = Encoder::default();
    let mut opens: Vec<Vec<u8>> =
        (0..=most).map(|index| encoder.open(2 * index + 1, &[("kind", "echo")])).collect();
    opens.push(reset(1));
    let write = tokio::spawn(async move {
        for open in opens {
            writer.write_all(&open).await.expect("sent");
        }
        (writer, encoder)
    });
    let read = async |reader: &mut tokio::io::ReadHalf<DuplexStream>, expected: Bytes| {
        let mut bytes = vec![0; expected.len()];
        reader.read_exact(&mut bytes).await.expect("a frame");
        assert_eq!(bytes, expected[..]);
    };
    for index in 0..most {
        read(&mut reader, frame::reply(2 * index + 1, index == 0)).await;
    }
    read(&mut reader, frame::refuse(2 * most + 1)).await;
    // The stream's handler sees the reset and sends FIN.
    read(&mut reader, frame::data(1, b"", true)).await;
    let (mut writer, mut encoder) = write.await.expect("written");
    // FIN is sent before the slot is released, so the first attempt may still be refused.
    let mut stream = 2 * most + 3;
    loop {
        writer.write_all(&encoder.open(stream, &[("kind", "echo")])).await.expect("sent");
        let mut head = [0; 4];
        reader.read_exact(&mut head).await.expect("a frame");
        let refused = frame::refuse(stream);
        let answer =
            if head == refused[..4] { refused.clone() } else { frame::reply(stream, false) };
        let mut rest = vec![0; answer.len() - 4];
        reader.read_exact(&mut rest).await.expect("a frame");
        assert_eq!(rest, answer[4..]);
        if answer != refused {
            return;
        }
        stream += 2;
    }
}

#[tokio::test]
async fn malformed_input_closes_the_connection() {
    let (mut client, served) = client();
    client.write_all(b"\xff\xff\xff\xff\xff\0\0\0").await.expect("sent");
    assert_eq!(served.await.expect("no panic"), Err(SpdyError::Frame));
    assert_eq!(client.read(&mut [0]).await.expect("an end"), 0);
}
