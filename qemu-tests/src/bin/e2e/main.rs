//! `podium-e2e`: tools around the end-to-end tests. The tests are in `tests/vm`, and nextest runs them.

mod campaign;
mod capture;
mod native_bench;

use clap::Parser;
use podium_qemu_tests::releases::Release;
use podium_qemu_tests::tutorial_images;

/// Tools around the end-to-end tests. `make suite ONLY=NAME` runs a suite.
#[derive(Parser)]
#[command(name = "podium-e2e")]
enum Command {
    /// Build and cache the CLI and the image of an earlier commit.
    BuildRelease { commit: String },
    /// Run the extended suites in turn for a given time.
    Campaign(campaign::Arguments),
    /// Capture a compatibility fixture from a release.
    CaptureFixture(capture::Options),
    /// Measure startup, pod start and failover times of a native cluster that runs PODIUM_IMAGE.
    NativeBench(native_bench::Arguments),
    /// Build the container images of the tutorials, and print their flags for `podium up`.
    TutorialImages,
}

fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::BuildRelease { commit } => Release::build(&commit).map(drop),
        Command::Campaign(arguments) => campaign::run(arguments),
        Command::CaptureFixture(options) => capture::run(&options),
        Command::NativeBench(arguments) => native_bench::run(arguments),
        Command::TutorialImages => write_tutorial_images(),
    }
}

fn write_tutorial_images() -> anyhow::Result<()> {
    for archive in tutorial_images::write()? {
        println!("--image-archive={}", archive.canonicalize()?.display());
    }
    Ok(())
}
