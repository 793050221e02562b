//! libFuzzer's program for one of the parsers: `PODIUM_FUZZ` is its number, beyond the last one from the first again, and
//! `PODIUM_FUZZ_SEEDS` the folder from which the fuzzer is told to begin.

#![no_main]

use std::path::Path;
use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use podium_fuzz::{TARGETS, Target};

static TARGET: OnceLock<&Target> = OnceLock::new();

/// Chooses the parser, and writes down what it understands.
fn begin() {
    let setting = |name: &str| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let number: usize = setting("PODIUM_FUZZ").parse().expect("a number");
    let target = TARGET.get_or_init(|| &TARGETS[number % TARGETS.len()]);
    let folder = setting("PODIUM_FUZZ_SEEDS");
    for (number, seed) in (target.seeds)().into_iter().enumerate() {
        std::fs::write(Path::new(&folder).join(number.to_string()), seed).expect("a seed");
    }
    println!("the parser of: {}", target.name);
}

fuzz_target!(init: begin(), |bytes: &[u8]| {
    if let Some(target) = TARGET.get() {
        (target.read)(bytes);
    }
});
