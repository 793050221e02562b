//! `podium-e2e`: the end-to-end suites that take too long for CI.

mod arm64;
mod autoscaling;
mod bare_metal;
mod boot_assessment;
mod campaign;
mod clients;
mod dashboard;
mod diagnostics;
mod docs;
mod extensions;
mod failed_upgrades;
mod image_recipe;
mod isolation;
mod libvirt;
mod native_bench;
mod node_replacement;
mod operations;
mod operators;
mod planned_work;
mod releases;
mod replicated_volumes;
mod rolling_upgrade;
mod shapes;
mod stack;
mod traffic;
mod tutorials;
mod upgrade_power_loss;
mod volume_snapshots;
mod volumes;

use clap::Parser;

/// Extended end-to-end suites. Set PODIUM to the CLI binary and PODIUM_IMAGE to the image directory.
#[derive(Parser)]
#[command(name = "podium-e2e")]
enum Command {
    /// A cluster of amd64 and arm64 machines.
    Arm64(arm64::Arguments),
    /// Horizontal pod autoscaling under changing load.
    Autoscaling,
    /// Installation, network boot, Secure Boot and TPM.
    BareMetal(Filter),
    /// Rollback from OS versions that fail to boot or to serve.
    BootAssessment(boot_assessment::Arguments),
    /// Run the extended suites in turn for a given time.
    Campaign(campaign::Arguments),
    /// Capture a compatibility fixture from a release.
    CaptureFixture(releases::capture::Options),
    /// Compatibility with kubectl, Helm and client libraries.
    Clients(clients::Arguments),
    /// The dashboard in Chromium.
    Dashboard,
    /// The output of `podium why` for injected faults.
    Diagnostics(diagnostics::Arguments),
    /// The commands in the task documentation.
    Docs(docs::Arguments),
    /// CRDs and webhooks during certificate renewal and upgrades.
    Extensions,
    /// Cluster upgrades with a bad version or a failing leader.
    FailedUpgrades(failed_upgrades::Arguments),
    /// Hostile pods and malformed traffic beside normal workloads.
    Isolation,
    /// The libvirt guide, on a private libvirt host.
    Libvirt(libvirt::Arguments),
    /// Startup, pod start and failover times of a native cluster.
    NativeBench(native_bench::Arguments),
    /// Replacement of machines under API load.
    NodeReplacement,
    /// Backup, joining, key rotation and certificate expiry.
    Operations(Filter),
    /// Operators built with kopf and kube-rs during failures.
    Operators,
    /// Upgrades from the release built from an earlier commit.
    ReleaseUpgrade(releases::Options),
    /// Replicated volume lifecycle, stress and benchmarks.
    ReplicatedVolumes(Filter),
    /// A rolling upgrade under API and Service load.
    RollingUpgrade,
    /// A patch and a reboot of all machines during an upgrade.
    PlannedWork,
    /// Installation on randomly varied hardware.
    Shapes(shapes::Arguments),
    /// Argo CD, Patroni, Vault, Prometheus and a web application under faults, on native machines.
    Stack(stack::Arguments),
    /// Subnets, dual stack, Services, load balancers, policies and the gateway.
    Traffic(Filter),
    /// Unmodified manifests of other projects.
    Tutorials(tutorials::Arguments),
    /// Power loss after each disk write of an upgrade.
    UpgradePowerLoss(upgrade_power_loss::Arguments),
    /// Local, NFS and CSI volumes.
    Volumes(Filter),
    /// Repeated failover of PostgreSQL on a replicated volume.
    VolumeFailover(replicated_volumes::failover::Cases),
    /// Backups of PostgreSQL under load, and the write pause of a VolumeSnapshot.
    VolumeSnapshots(Filter),
}

#[derive(clap::Args)]
struct Filter {
    /// Names of the tests to run; all by default.
    tests: Vec<String>,
}

fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::Arm64(arguments) => arm64::run(&arguments),
        Command::Autoscaling => autoscaling::run(),
        Command::BareMetal(filter) => bare_metal::run(&filter.tests),
        Command::BootAssessment(arguments) => boot_assessment::run(arguments),
        Command::Campaign(arguments) => campaign::run(arguments),
        Command::CaptureFixture(options) => releases::capture::run(&options),
        Command::Clients(arguments) => clients::run(arguments),
        Command::Dashboard => dashboard::run(),
        Command::Diagnostics(arguments) => diagnostics::run(arguments),
        Command::Docs(arguments) => docs::run(arguments),
        Command::Extensions => extensions::run(),
        Command::FailedUpgrades(arguments) => failed_upgrades::run(arguments),
        Command::Isolation => isolation::run(),
        Command::Libvirt(arguments) => libvirt::run(&arguments),
        Command::NativeBench(arguments) => native_bench::run(arguments),
        Command::NodeReplacement => node_replacement::run(),
        Command::Operations(filter) => operations::run(&filter.tests),
        Command::Operators => operators::run(),
        Command::ReleaseUpgrade(options) => releases::run(&options),
        Command::ReplicatedVolumes(filter) => replicated_volumes::run(&filter.tests),
        Command::PlannedWork => planned_work::run(),
        Command::RollingUpgrade => rolling_upgrade::run(),
        Command::Shapes(arguments) => shapes::run(arguments),
        Command::Stack(arguments) => stack::run(&arguments),
        Command::Traffic(filter) => traffic::run(&filter.tests),
        Command::Tutorials(arguments) => tutorials::run(arguments),
        Command::UpgradePowerLoss(arguments) => upgrade_power_loss::run(arguments),
        Command::Volumes(filter) => volumes::run(&filter.tests),
        Command::VolumeFailover(cases) => replicated_volumes::failover::count(&cases),
        Command::VolumeSnapshots(filter) => volume_snapshots::run(&filter.tests),
    }
}
