//! libFuzzer entry point. `PODIUM_FUZZ` selects the target by index, modulo their number, and `PODIUM_FUZZ_SEEDS` is the corpus directory.

#![no_main]

use std::path::Path;
use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use podium_fuzz::{TARGETS, Target};

static TARGET: OnceLock<&Target> = OnceLock::new();

/// Selects the target and writes its seed corpus.
fn begin() {
    let setting = |name: &str| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let number: usize = setting("PODIUM_FUZZ").parse().expect("a number");
    let target = TARGET.get_or_init(|| &TARGETS[number % TARGETS.len()]);
    let folder = setting("PODIUM_FUZZ_SEEDS");
    for (number, seed) in (target.seeds)().into_iter().enumerate() {
        std::fs::write(Path::new(&folder).join(number.to_string()), seed).expect("a seed");
    }
    println!("fuzz target: {}", target.name);
}

fuzz_target!(init: begin(), |bytes: &[u8]| {
    if let Some(target) = TARGET.get() {
        (target.read)(bytes);
    }
});
