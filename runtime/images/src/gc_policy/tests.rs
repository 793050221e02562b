//! Tests of the image garbage collection policy. Each letter of an image's name is a layer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{DiskSpace, Thresholds, Usage, choose};
use crate::reference::{Digest, Reference};
use crate::store::StoredImage;

const AGE_MIN: Duration = Duration::from_secs(120);

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn digest(text: &str) -> Digest {
    Digest::of(text.as_bytes())
}

fn reference(text: &str) -> Reference {
    text.parse().unwrap()
}

/// An image with a layer for each letter of its name.
fn image(name: &str) -> StoredImage {
    StoredImage {
        is_loaded: false,
        digest: digest(name),
        names: BTreeSet::from([reference(name)]),
        layers: name.chars().map(|letter| digest(&letter.to_string())).collect(),
    }
}

fn in_use(names: &[&str]) -> BTreeSet<Reference> {
    names.iter().map(|name| reference(name)).collect()
}

/// The names of the deletable images, in order.
fn unused(usage: &Usage, images: &[StoredImage], now: Duration) -> Vec<String> {
    let name = |image: &&StoredImage| image.names.first().unwrap().to_string();
    usage.unused(images, AGE_MIN, now).iter().map(name).collect()
}

fn full(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| format!("docker.io/library/{name}:latest")).collect()
}

#[test]
fn image_gc_starts_at_the_high_threshold_and_frees_down_to_the_low_one() {
    let excess = |used_percent: u64| {
        let disk = DiskSpace { total_bytes: 10_000, free_bytes: 10_000 - used_percent * 100 };
        Thresholds::default().excess_bytes(disk)
    };
    assert_eq!([0, 80, 84, 85, 100].map(excess), [0, 0, 0, 500, 2000]);
    assert_eq!(Thresholds::default().excess_bytes(DiskSpace::default()), 0);
}

#[test]
fn unused_images_are_deleted_in_lru_order() {
    let images = ["a", "b", "c", "d"].map(image);
    let mut usage = Usage::default();
    usage.note(&images, &in_use(&["a", "b", "c"]), at(0));
    usage.note(&images, &in_use(&["a", "c"]), at(60));
    usage.note(&images, &in_use(&["a"]), at(200));
    assert_eq!(unused(&usage, &images, at(200)), full(&["d", "b", "c"]));
}

#[test]
fn untagged_image_stays_in_use_by_digest() {
    let mut old = image("a");
    old.names.clear();
    let images = [old.clone(), image("b")];
    let mut usage = Usage::default();
    let running = format!("a@{}", old.digest);
    for seconds in [0, 200] {
        usage.note(&images, &in_use(&[&running]), at(seconds));
    }
    assert_eq!(unused(&usage, &images, at(200)), full(&["b"]));
}

#[test]
fn minimum_age_applies_again_after_a_new_pull() {
    let images = ["a", "b"].map(image);
    let mut usage = Usage::default();
    usage.note(&images, &in_use(&[]), at(0));
    usage.note(&images[..1], &in_use(&[]), at(60));
    usage.note(&images, &in_use(&[]), at(119));
    assert_eq!(unused(&usage, &images, at(119)), full(&[]));
    usage.note(&images, &in_use(&[]), at(120));
    assert_eq!(unused(&usage, &images, at(120)), full(&["a"]));
}

#[test]
fn shared_layer_is_freed_with_its_last_image() {
    let images = ["ab", "bc", "cd", "x"].map(image);
    let unused: Vec<_> = images.iter().take(3).collect();
    let bytes = ["a", "b", "c", "d", "x"].map(|layer| (digest(layer), 10));
    let chosen = |wanted| {
        let (chosen, freed) = choose(&images, &unused, &BTreeMap::from(bytes.clone()), wanted);
        let names = ["ab", "bc", "cd", "x"].into_iter();
        (names.filter(|name| chosen.contains(&digest(name))).collect::<Vec<_>>(), freed)
    };
    assert_eq!(chosen(0), (vec![], 0));
    assert_eq!(chosen(10), (vec!["ab"], 10));
    assert_eq!(chosen(11), (vec!["ab", "bc"], 20));
    assert_eq!(chosen(1000), (vec!["ab", "bc", "cd"], 40));
}
