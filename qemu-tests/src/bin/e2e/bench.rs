//! Benchmark runner (`make bench`) for the results in docs/reference/benchmarks.md.
//!
//! Each benchmark starts what it needs, takes medians of at least five runs, and returns Markdown tables, which replace its marked section
//! of the page.

mod api;
mod boot;
mod bootstrap;
mod containers;
mod custom_resources;
mod dns;
mod etcd;
mod etcd_failover;
mod failover;
mod gateway;
mod memory;
mod roles;
mod single_node;
mod sizes;
mod statistics;
mod store;
mod throughput;
mod upgrade;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context as _;
use podium_local_cluster::accelerator::Accelerator;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::{Cluster, ClusterOptions};
use podium_qemu_tests::docs;

type Benchmark = fn(&mut Bench) -> anyhow::Result<String>;

/// The benchmarks, in page order.
const PARTS: [(&str, Benchmark); 14] = [
    ("sizes", sizes::measure),
    ("boot", boot::measure),
    ("guest", single_node::measure),
    ("containers", containers::measure),
    ("store", store::measure),
    ("api", api::measure),
    ("custom", custom_resources::measure),
    ("forming", bootstrap::measure),
    ("roles", roles::measure),
    ("losses", failover::measure),
    ("throughput", throughput::measure),
    ("names", dns::measure),
    ("gateway", gateway::measure),
    ("upgrade", upgrade::measure),
];

/// Run the benchmarks.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The OS image directory.
    #[arg(long, default_value = ".podium/image")]
    image: PathBuf,
    /// The directory with the release binaries and Cargo examples.
    #[arg(long)]
    programs: PathBuf,
    /// An earlier build of the API's `serve` example, to measure alternately with the current one. The comparison goes to stderr only.
    #[arg(long)]
    earlier_api: Option<PathBuf>,
    /// The page to write the tables into.
    #[arg(long)]
    page: Option<PathBuf>,
    /// The benchmarks to run; all by default.
    #[arg(long, value_delimiter = ',', value_parser = PARTS.map(|(name, _)| name))]
    only: Vec<String>,
}

/// State shared by the benchmarks.
struct Bench {
    image: OsImage,
    image_folder: PathBuf,
    programs: PathBuf,
    earlier_api: Option<PathBuf>,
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
}

pub(crate) fn run(arguments: Arguments) -> anyhow::Result<()> {
    let layout = Layout::new(Path::new(".podium"), "bench")?;
    let _ = std::fs::remove_dir_all(layout.cluster());
    let options = ClusterOptions::new(layout.clone(), arguments.image.clone());
    let cluster = Cluster::prepare(&options)?;
    let mut bench = Bench {
        image: OsImage::open(&arguments.image)?,
        image_folder: arguments.image,
        programs: arguments.programs,
        earlier_api: arguments.earlier_api,
        accelerator: cluster.accelerator().0,
        cluster,
        cache: layout.cache(),
        folder: layout.cluster(),
    };
    let put = |name: &str, text: &str| -> anyhow::Result<()> {
        println!("{text}");
        arguments.page.as_deref().map_or(Ok(()), |page| docs::fill(page, name, text))
    };
    put("host", &statistics::host(&bench)?)?;
    for (name, part) in PARTS {
        if !arguments.only.is_empty() && !arguments.only.iter().any(|only| only == name) {
            continue;
        }
        let (began, load) = (Instant::now(), statistics::load_average());
        let tables =
            part(&mut bench).with_context(|| format!("{name}\n{}", bench.cluster.consoles()))?;
        let took = began.elapsed().as_secs();
        let text = format!("{tables}\nHost load before the run: {load}. Duration: {took} s.\n");
        put(name, &text)?;
    }
    Ok(())
}
