//! libFuzzer entry point. `PODIUM_FUZZ` selects the target by index, modulo their number, and its corpus is a subdirectory of the
//! working directory.

#![no_main]

use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use podium_fuzz::{TARGETS, Target};

static TARGET: OnceLock<&Target> = OnceLock::new();

/// Selects the target and writes its seeds into its corpus, which becomes the working directory.
fn begin() {
    let setting = |name: &str| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
    let number: usize = setting("PODIUM_FUZZ").parse().expect("a number");
    let target = TARGET.get_or_init(|| &TARGETS[number % TARGETS.len()]);
    let corpus = (number % TARGETS.len()).to_string();
    std::fs::create_dir_all(&corpus).expect("create the corpus");
    std::env::set_current_dir(&corpus).expect("enter the corpus");
    for (number, seed) in (target.seeds)().into_iter().enumerate() {
        std::fs::write(number.to_string(), seed).expect("a seed");
    }
    println!("fuzz target: {}", target.name);
}

fuzz_target!(init: begin(), |bytes: &[u8]| {
    if let Some(target) = TARGET.get() {
        (target.read)(bytes);
    }
});
