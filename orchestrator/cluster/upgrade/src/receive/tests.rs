use futures::stream;
use podium_images::{Digest, Platform};
use podium_init::os_image::OsImageId;
use podium_init::protocol::SlotsStatus;

use super::super::inspect::tests::image;
use super::*;

const ROOM: u64 = 4 << 20;

fn machine() -> PreflightInputs {
    PreflightInputs {
        name: "n1".to_owned(),
        running: OsImageId { version: "0.1.0".parse().expect("a version"), build: None },
        running_manifest: None,
        usage: crate::usage::Usage::default(),
        slots: SlotsStatus::default(),
        keys: Vec::new(),
        previous_image: None,
        config: 0,
        store: 0,
        drivers: [].into(),
        is_bios: false,
        slot_bytes: ROOM,
        memory_bytes: ROOM,
        fallback: Ok(()),
        voters: Vec::new(),
    }
}

fn good() -> Vec<u8> {
    let version = "0.2.0".parse().expect("a version");
    image(&Manifest { version, architecture: Platform::host().architecture, ..Manifest::default() })
}

/// Streams these bytes in chunks as the image with this digest, followed by the error `end`, if any.
async fn send(
    bytes: &[u8],
    digest: &str,
    end: Option<io::Error>,
) -> Result<(OsVersion, Vec<u8>), ReceiveError> {
    let folder = tempfile::tempdir().expect("a folder");
    let pieces: Vec<_> = bytes.chunks(100_000).map(|it| Ok(Bytes::copy_from_slice(it))).collect();
    let body = stream::iter(pieces.into_iter().chain(end.map(Err))).boxed();
    let image = OsImage { digest: digest.to_owned(), ..OsImage::default() };
    let expected =
        ExpectedImage { image: &image, version: Some("0.2.0"), bytes: None, accepted_losses: &[] };
    let taken = receive(expected, body, &machine(), folder.path()).await;
    assert_eq!(fs::read_dir(folder.path()).expect("it").count(), 0, "nothing is left behind");
    let (version, mut file) = taken?;
    let mut got = Vec::new();
    io::Read::read_to_end(&mut file, &mut got).expect("read");
    Ok((version, got))
}

fn check_of(taken: Result<(OsVersion, Vec<u8>), ReceiveError>) -> String {
    match taken {
        Err(ReceiveError::Refused(refusals)) => refusals[0].check.clone(),
        other => panic!("it was not refused: {:?}", other.map(|(version, _)| version)),
    }
}

#[tokio::test]
async fn valid_image_is_received_intact() {
    let image = good();
    let (version, got) = send(&image, Digest::of(&image).as_str(), None).await.expect("taken");
    assert!(version.to_string() == "0.2.0" && got == image);
}

#[tokio::test]
async fn bad_image_with_valid_header_is_rejected() {
    let image = good();
    let digest = Digest::of(&image);
    let cut = &image[..image.len() - 1000];
    assert_eq!(check_of(send(cut, digest.as_str(), None).await), "digest");
    // The requested digest is that of the truncated file.
    assert_eq!(check_of(send(cut, Digest::of(cut).as_str(), None).await), "image");
    let script = b"#!/bin/sh";
    assert_eq!(check_of(send(script, Digest::of(script).as_str(), None).await), "image");
    let mut long = image;
    long.resize(ROOM as usize + 1, 0);
    assert_eq!(check_of(send(&long, Digest::of(&long).as_str(), None).await), "room");
}

#[tokio::test]
async fn failed_transfer_is_retryable_error_not_rejection() {
    let image = good();
    let broken = send(&image[..300_000], "", Some(io::Error::other("cut off"))).await;
    assert_eq!(
        broken.err(),
        Some(ReceiveError::Broken("cannot receive the image: cut off".to_owned()))
    );
}
