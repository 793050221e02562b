//! Benchmark runner (`make bench`) for the results in docs/reference/benchmarks.md.
//!
//! Each benchmark starts what it needs. The comparisons with peers fill one table and plot. The other benchmarks run only on request, and
//! print their tables.

mod api;
mod backups;
mod boot;
mod bootstrap;
mod comparison;
mod containerd;
mod containers;
mod custom_resources;
mod distant_voters;
mod dns;
mod etcd;
mod etcd_failover;
mod failover;
mod gateway;
mod grpc;
mod hollow_nodes;
mod idle;
mod kubernetes;
mod memory;
mod native;
mod pod_starts;
mod roles;
mod single_node;
mod sizes;
mod statistics;
mod store;
mod throughput;
mod undelete;
mod upgrade;
mod volume_copy;
mod volumes;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context as _;
use clap::Parser;
use podium_local_cluster::accelerator::Accelerator;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::{Cluster, ClusterOptions, Provider};
use podium_qemu_tests::docs;

type Benchmark<T> = (&'static str, fn(&mut Bench) -> anyhow::Result<T>);

/// The comparisons with peers, in table order.
const COMPARISONS: [Benchmark<Vec<comparison::Row>>; 12] = [
    ("api", api::measure),
    ("scheduling", hollow_nodes::scheduling),
    ("delay", distant_voters::measure),
    ("throughput", throughput::measure),
    ("gateway", gateway::measure),
    ("names", dns::measure),
    ("containers", containers::measure),
    ("pods", pod_starts::measure),
    ("idle", idle::measure),
    ("roles", roles::measure),
    ("forming", bootstrap::measure),
    ("nodes", hollow_nodes::large_cluster),
];

/// The benchmarks that return Markdown tables.
const SECTIONS: [Benchmark<String>; 14] = [
    ("sizes", sizes::measure),
    ("boot", boot::measure),
    ("guest", single_node::measure),
    ("store", store::measure),
    ("custom", custom_resources::measure),
    ("losses", failover::measure),
    ("wireguard", throughput::wireguard),
    ("upgrade", upgrade::measure),
    ("volumes", volumes::measure),
    ("shared", volumes::shared::measure),
    ("copy", volume_copy::measure),
    ("undelete", undelete::measure),
    ("backups", backups::measure),
    ("backup-memory", backups::measure_memory),
];

fn names() -> Vec<&'static str> {
    COMPARISONS.map(|it| it.0).into_iter().chain(SECTIONS.map(|it| it.0)).collect()
}

/// Run the benchmarks. Needs root.
#[derive(Parser)]
struct Arguments {
    /// The OS image directory.
    #[arg(long, default_value = ".podium/image")]
    image: PathBuf,
    /// The directory with the optimized binaries.
    #[arg(long)]
    programs: PathBuf,
    /// The directory with etcd and the Kubernetes server binaries.
    #[arg(long)]
    kubernetes: PathBuf,
    /// The page to write the tables into.
    #[arg(long)]
    page: Option<PathBuf>,
    /// The benchmarks to run; by default, the comparisons. Only the default run updates their table and plot.
    #[arg(long, value_delimiter = ',', value_parser = names())]
    only: Vec<String>,
}

/// State shared by the benchmarks.
struct Bench {
    image: OsImage,
    image_folder: PathBuf,
    programs: PathBuf,
    kubernetes: PathBuf,
    cluster: Cluster,
    accelerator: Accelerator,
    /// The download cache.
    cache: PathBuf,
    /// Working directory, on the disk under test.
    folder: PathBuf,
}

impl Bench {
    /// Options for a separate cluster with blank disks.
    fn options(&self, name: &str, machines: u16) -> anyhow::Result<ClusterOptions> {
        let layout = Layout::new(Path::new(".podium"), name)?;
        let _ = std::fs::remove_dir_all(layout.cluster());
        let options = ClusterOptions::new(layout, self.image_folder.clone());
        Ok(ClusterOptions { machines, accelerator: Some(self.accelerator), ..options })
    }

    /// Options for a native cluster at the default timings.
    fn native_options(&self, name: &str, machines: u16) -> anyhow::Result<ClusterOptions> {
        let options = self.options(name, machines)?;
        Ok(ClusterOptions { provider: Provider::Native, accelerator: None, ..options })
    }
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let layout = Layout::new(Path::new(".podium"), "bench")?;
    let _ = std::fs::remove_dir_all(layout.cluster());
    let options = ClusterOptions::new(layout.clone(), arguments.image.clone());
    let cluster = Cluster::prepare(&options)?;
    let mut bench = Bench {
        image: OsImage::open(&arguments.image)?,
        image_folder: arguments.image,
        programs: arguments.programs,
        kubernetes: std::path::absolute(arguments.kubernetes)?,
        accelerator: cluster.accelerator().0,
        cluster,
        cache: layout.cache(),
        folder: layout.cluster(),
    };
    let (page, only) = (arguments.page.as_deref(), &arguments.only);
    let is_named = |name: &str| only.iter().any(|it| it == name);
    let (host, began, mut rows) = (statistics::host(&bench)?, Instant::now(), Vec::new());
    let mut failed = Vec::new();
    for (name, measure) in COMPARISONS.into_iter().filter(|it| only.is_empty() || is_named(it.0)) {
        match measure(&mut bench) {
            Ok(measured) => rows.extend(measured),
            Err(error) => {
                eprintln!("{name} failed: {error:?}");
                failed.push(name);
            }
        }
        eprintln!("{name}: finished after {} s", began.elapsed().as_secs());
    }
    if !rows.is_empty() {
        let page = page.filter(|_| only.is_empty() && failed.is_empty());
        publish(page, "peers", &(comparison::table(&rows) + &host), began)?;
        if let Some(page) = page {
            std::fs::write(page.with_file_name("../images/peers.svg"), comparison::plot(&rows)?)?;
        }
    }
    anyhow::ensure!(failed.is_empty(), "these benchmarks failed: {}", failed.join(", "));
    for (name, measure) in SECTIONS.into_iter().filter(|it| is_named(it.0)) {
        let (host, began) = (statistics::host(&bench)?, Instant::now());
        let tables =
            measure(&mut bench).with_context(|| format!("{name}\n{}", bench.cluster.consoles()))?;
        publish(None, name, &(tables + &host), began)?;
    }
    Ok(())
}

fn publish(page: Option<&Path>, section: &str, text: &str, began: Instant) -> anyhow::Result<()> {
    let text = format!("{text} Duration: {} s.\n", began.elapsed().as_secs());
    println!("{text}");
    page.map_or(Ok(()), |page| docs::fill(page, section, &text))
}
