//! Documentation test: runs the shell blocks of the guides with the real `podium` and kubectl
//! (`make suite ONLY=docs`).
//!
//! The guides share the three-machine cluster `demo`, in a directory that looks like a checkout. A guide may also start a
//! cluster named `drill`, which is deleted after it. A failed guide does not stop the run, so guides must be independent.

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
use podium_tidy::markdown::{self, DocPage, LIBVIRT_GUIDE};

use crate::suites::parameters;

/// Runs on the untouched cluster, so that its timings are those of a new user.
const FIRST: &str = "first-application";
/// Leaves a machine powered off if it fails.
const LAST: &str = "machine-maintenance";
/// Guides that need replicated volumes or UEFI, which the native provider lacks.
const QEMU_ONLY: [&str; 2] = ["database", "upgrade"];
/// The port forwards that the guides assume.
const FORWARDS: [&str; 4] = ["--forward", "8080:30080", "--forward", "8443:443"];
/// The `openssl` arguments in tls-ingress.md.
const CERTIFICATE: &str = "req -x509 -newkey rsa:2048 -nodes -days 30 -keyout tls.key -out tls.crt \
    -subj /CN=web.example.org -addext subjectAltName=DNS:web.example.org";
/// Timeout for a command's expected output. An emulated cluster needs half of it to detect a lost machine.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn guides_work_as_printed() -> anyhow::Result<()> {
    let is_native = parameters::docs_are_native()?;
    let mut pages = chosen(&parameters::scenarios()?)?;
    pages.retain(|page| !is_native || !QEMU_ONLY.contains(&name(page)));
    ensure!(!pages.is_empty(), "no guide to run");
    let up = ["up", "--offline", "--provider", if is_native { "native" } else { "qemu" }];
    let up_command = format!("podium {} ", up.join(" "));
    for block in pages.iter_mut().flat_map(|page| &mut page.blocks) {
        block.text = block.text.replace("podium up ", &up_command);
    }
    let checkout = Checkout::make()?;
    let started = Instant::now();
    print!("{}", checkout.podium(&[up, FORWARDS].concat())?);
    println!("podium {}: {:.1}s", up.join(" "), started.elapsed().as_secs_f64());
    let runner = checkout.runner()?;
    let mut failed = Vec::new();
    for page in &pages {
        if !passes(&runner, page) {
            failed.push(name(page));
        }
        checkout.delete_drill()?;
    }
    println!("{} guides, including boot: {:.1}s", pages.len(), started.elapsed().as_secs_f64());
    ensure!(failed.is_empty(), "{}\nfailed guides: {}", checkout.consoles(), failed.join(", "));
    Ok(())
}

fn chosen(only: &[String]) -> anyhow::Result<Vec<DocPage>> {
    let mut pages = markdown::all()?;
    pages.retain(|page| page.is_guide && page.path != Path::new(LIBVIRT_GUIDE));
    for wanted in only {
        ensure!(pages.iter().any(|page| name(page) == wanted), "no guide is named {wanted}.md");
    }
    pages.retain(|page| only.is_empty() || only.iter().any(|wanted| wanted == name(page)));
    pages.sort_by_key(|page| (name(page) != FIRST, name(page) == LAST));
    Ok(pages)
}

fn name(page: &DocPage) -> &str {
    page.path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default()
}

/// Runs a guide, printing each command's duration and the running total.
fn passes(runner: &DocRunner, page: &DocPage) -> bool {
    println!("\n{}", page.path.display());
    let started = Instant::now();
    let followed = runner.follow(page, |step, took| {
        let (took, since) = (took.as_secs_f64(), started.elapsed().as_secs_f64());
        println!("{took:7.1}s {since:7.1}s  {}", step.command.lines().next().unwrap_or_default());
    });
    followed.inspect_err(|error| println!("FAILED: {error:#}")).is_ok()
}

/// A directory that looks like a checkout after `make image`. Dropping it stops its cluster.
struct Checkout {
    folder: PathBuf,
    podium: PathBuf,
}

impl Checkout {
    fn make() -> anyhow::Result<Self> {
        let project = project().canonicalize()?;
        let podium =
            std::env::var_os("PODIUM").context("set PODIUM to the path of the CLI binary")?;
        let (folder, cache) = (project.join(".podium/pages"), project.join(".podium/cache"));
        let checkout = Self { folder: folder.clone(), podium: Path::new(&podium).canonicalize()? };
        if folder.exists() {
            // A killed run leaves its clusters running.
            checkout.delete_drill()?;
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
        symlink(project.join("image"), folder.join("image"))?;
        symlink(image()?.canonicalize()?, folder.join(".podium/image"))?;
        symlink(&cache, folder.join(".podium/cache"))?;
        // Stands in for `docker build` and `docker save` in own-image.md.
        let mut own = content::labelled(&cache, "shop/hello", "shop")?;
        own.command = vec!["echo", "Hello from my image"];
        own.write_archive("docker.io/shop/hello:1", &folder.join("hello.tar"))?;
        let mut openssl = Command::new("openssl");
        openssl.args(CERTIFICATE.split_whitespace()).current_dir(&folder);
        debian::run(openssl)?;
        Ok(checkout)
    }

    fn delete_drill(&self) -> anyhow::Result<()> {
        if self.folder.join(".podium/clusters/drill").exists() {
            self.podium(&["down", "--name", "drill", "--force", "--delete"])?;
        }
        Ok(())
    }

    fn podium(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.podium);
        command.args(arguments).current_dir(&self.folder);
        command.env_remove("PODIUM_DIR").env("KUBECONFIG", self.folder.join(".kube/config"));
        Ok(String::from_utf8(debian::run(command)?)?)
    }

    /// Uses a separate home directory, so that no guide reads or changes the user's kubeconfig.
    fn runner(&self) -> anyhow::Result<DocRunner> {
        let others = std::env::var_os("PATH").unwrap_or_default();
        let path = [self.folder.join("bin")].into_iter().chain(std::env::split_paths(&others));
        let environment = vec![
            ("PATH", std::env::join_paths(path)?),
            ("HOME", self.folder.clone().into()),
            ("PODIUM_DIR", ".podium".into()),
            ("KUBECONFIG", self.folder.join(".podium/clusters/demo/kubeconfig").into()),
            ("no_proxy", "127.0.0.1,web.example.org".into()),
        ];
        Ok(DocRunner { folder: self.folder.clone(), environment, patience: RETRY_TIMEOUT })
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
            eprintln!("the cluster in {} may still be running: {error:#}", self.folder.display());
        }
    }
}
