//! Runner for long end-to-end tests, each of which boots its own cluster.

use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::scenario::Rig;

/// A named test that boots its own cluster and prints its measurements.
pub type ExtendedScenario = (&'static str, fn() -> anyhow::Result<()>);

/// Runs the tests whose names contain one of `wanted`, or all if it is empty. A failure does not stop the remaining tests. A filter without
/// a match is an error.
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

/// Prints the time elapsed since `since`, with the `timings.factor` that it was measured at.
pub fn print_time(rig: &Rig, what: &str, since: Instant) {
    print_span(rig, what, since.elapsed());
}

/// Prints a duration, as measured and divided by `timings.factor`.
pub fn print_span(rig: &Rig, what: &str, time: Duration) {
    let seconds = time.as_secs_f64();
    let config = std::fs::read_to_string(rig.cluster.layout().machine_config()).unwrap_or_default();
    let said = podium_init::config::decode(&config).map(|it| it.timings.factor);
    let factor = f64::from(said.unwrap_or(rig.cluster.accelerator().0.timings_factor()));
    println!("{what} after {seconds:.1}s (timing factor {factor})");
}
