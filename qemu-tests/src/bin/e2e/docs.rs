//! Documentation test: runs the commands in `docs/tasks` verbatim with the real `podium` and kubectl (`make campaign ONLY=pages
//! MINUTES=0`).
//!
//! All pages share a three-machine cluster named `demo`, created by `podium up` in a directory that resembles a checkout. A failing page
//! does not stop the others, so pages must be independent.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::console::tail;
use podium_local_cluster::debian;
use podium_local_cluster::registry::content;
use podium_qemu_tests::docs::runner::DocRunner;
use podium_qemu_tests::scenario::{image, project};
use podium_qemu_tests::tools::Tool;
use podium_tidy::markdown::{self, DocPage, TASKS};

/// This page runs first, so that its timings match a new user's.
const FIRST: &str = "first-application";
/// This page runs last, because it powers a machine off and leaves it off on failure.
const LAST: &str = "repair";
/// What `make up FORWARD=8080:30080` runs, as the pages ask for it, but offline.
const UP: [&str; 4] = ["up", "--offline", "--forward", "8080:30080"];
/// Retry timeout per command. An emulated cluster needs half of it to detect a failed machine, and each failing command uses all of it.
const PATIENCE: Duration = Duration::from_secs(90);

/// Runs the commands of the pages.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The pages to run, such as `repair`.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

pub(crate) fn run(arguments: Arguments) -> anyhow::Result<()> {
    let pages = chosen(&arguments.only)?;
    let checkout = Checkout::make()?;
    let started = Instant::now();
    print!("{}", checkout.podium(&UP)?);
    println!("podium {}: {:.1}s", UP.join(" "), started.elapsed().as_secs_f64());
    let reader = checkout.reader()?;
    let failed: Vec<&str> = pages.iter().filter(|page| !is_true(&reader, page)).map(name).collect();
    println!("{} pages, with the boot: {:.1}s", pages.len(), started.elapsed().as_secs_f64());
    ensure!(failed.is_empty(), "{}\nnot true: {}", checkout.consoles(), failed.join(", "));
    Ok(())
}

fn chosen(only: &[String]) -> anyhow::Result<Vec<DocPage>> {
    let mut pages = markdown::all()?;
    pages.retain(|page| page.path.starts_with(TASKS));
    for wanted in only {
        ensure!(pages.iter().any(|page| name(page) == wanted), "{TASKS} has no {wanted}.md");
    }
    pages.retain(|page| only.is_empty() || only.iter().any(|wanted| wanted == name(page)));
    pages.sort_by_key(|page| (name(page) != FIRST, name(page) == LAST));
    Ok(pages)
}

fn name(page: &DocPage) -> &str {
    page.path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default()
}

/// Runs a page and prints each command's duration and the cumulative time.
fn is_true(reader: &DocRunner, page: &DocPage) -> bool {
    println!("\n{}", page.path.display());
    let started = Instant::now();
    let followed = reader.follow(page, |step, took| {
        let (took, since) = (took.as_secs_f64(), started.elapsed().as_secs_f64());
        println!("{took:7.1}s {since:7.1}s  {}", step.command.lines().next().unwrap_or_default());
    });
    followed.inspect_err(|error| println!("NOT TRUE: {error:#}")).is_ok()
}

/// A directory that resembles a checkout after `make image`. Dropping it stops its cluster.
struct Checkout {
    folder: PathBuf,
    podium: PathBuf,
}

impl Checkout {
    fn make() -> anyhow::Result<Self> {
        let project = project().canonicalize()?;
        let podium =
            std::env::var_os("PODIUM").context("PODIUM names the program (make sets it)")?;
        let (folder, cache) = (project.join(".podium/pages"), project.join(".podium/cache"));
        let checkout = Self { folder: folder.clone(), podium: Path::new(&podium).canonicalize()? };
        if folder.exists() {
            // A killed run may have left its cluster running.
            checkout.podium(&["down", "--force"])?;
            std::fs::remove_dir_all(&folder)?;
        }
        for made in [&folder.join(".podium"), &folder.join("bin"), &cache] {
            std::fs::create_dir_all(made)?;
        }
        let kubectl = Tool::kubectl(&cache, 37, Path::new(""))?.command(&[]);
        symlink(kubectl.get_program(), folder.join("bin/kubectl"))?;
        symlink(&checkout.podium, folder.join("bin/podium"))?;
        symlink(project.join("examples"), folder.join("examples"))?;
        symlink(image()?.canonicalize()?, folder.join(".podium/image"))?;
        symlink(&cache, folder.join(".podium/cache"))?;
        // Substitutes for `docker build` and `docker save` in own-image.md.
        let mut own = content::labelled(&cache, "shop/hello", "shop")?;
        own.command = vec!["echo", "Hello from my image"];
        own.write_archive("docker.io/shop/hello:1", &folder.join("hello.tar"))?;
        Ok(checkout)
    }

    fn podium(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.podium);
        command.args(arguments).current_dir(&self.folder);
        command.env_remove("PODIUM_DIR").env("KUBECONFIG", self.folder.join(".kube/config"));
        Ok(String::from_utf8(debian::run(command)?)?)
    }

    /// Creates a runner with a private home directory, so that pages cannot touch the user's kubeconfig.
    fn reader(&self) -> anyhow::Result<DocRunner> {
        let others = std::env::var_os("PATH").unwrap_or_default();
        let path = [self.folder.join("bin")].into_iter().chain(std::env::split_paths(&others));
        let environment = vec![
            ("PATH", std::env::join_paths(path)?),
            ("HOME", self.folder.clone().into()),
            ("PODIUM_DIR", ".podium".into()),
            ("KUBECONFIG", self.folder.join(".podium/clusters/demo/kubeconfig").into()),
            ("no_proxy", "127.0.0.1".into()),
        ];
        Ok(DocRunner { folder: self.folder.clone(), environment, patience: PATIENCE })
    }

    fn consoles(&self) -> String {
        let machines = self.folder.join(".podium/clusters/demo/machines");
        let console = |name: &str| {
            format!("--- console of {name}\n{}", tail(&machines.join(name).join("console.log"), 20))
        };
        ["n1", "n2", "n3"].map(console).join("\n")
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let Err(error) = self.podium(&["down", "--force"]) {
            eprintln!("the cluster in {} may be on: {error:#}", self.folder.display());
        }
    }
}
