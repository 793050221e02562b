//! Stories: claims that take too long for the gate, each with machines of its own. A campaign's program tells those that its
//! arguments name, or all.

use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::scenario::Rig;

/// A name, and what boots the machines, shows the claim and prints its figures.
pub type ExtendedScenario = (&'static str, fn() -> anyhow::Result<()>);

/// Runs the tests whose names contain one of `wanted`, or all if it is empty. A failure does not stop the remaining tests.
///
/// # Errors
/// An argument names none, or some have failed; why is printed.
pub fn run(wanted: &[String], subjects: &[&[ExtendedScenario]]) -> anyhow::Result<()> {
    let stories = subjects.concat();
    let names: Vec<&str> = stories.iter().map(|(name, _)| *name).collect();
    for text in wanted {
        ensure!(names.iter().any(|name| name.contains(text)), "{text:?} is none of {names:?}");
    }
    let mut failed = Vec::new();
    for (name, story) in stories {
        if wanted.is_empty() || wanted.iter().any(|text| name.contains(text)) {
            let begun = Instant::now();
            if let Err(error) = story() {
                println!("FAILED {error:#}");
                failed.push(name);
            }
            println!("{name}: {:.0}s", begun.elapsed().as_secs_f64());
        }
    }
    ensure!(failed.is_empty(), "these do not hold: {failed:?}");
    Ok(())
}

/// Prints how long something has taken since then: on the rig, whose timers are slower, and at real timings.
pub fn print_time(rig: &Rig, what: &str, since: Instant) {
    print_span(rig, what, since.elapsed());
}

/// The same for something that has taken so long.
pub fn print_span(rig: &Rig, what: &str, time: Duration) {
    let seconds = time.as_secs_f64();
    let config = std::fs::read_to_string(rig.cluster.layout().machine_config()).unwrap_or_default();
    let said = podium_init::config::decode(&config).map(|it| it.timings.factor);
    let factor = f64::from(said.unwrap_or(rig.cluster.accelerator().0.timings_factor()));
    println!("{what} after {seconds:.1}s (real timings {:.1}s)", seconds / factor);
}
