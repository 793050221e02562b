//! `podium stack logs`: the logs of a stack's pods, each line with its pod's name.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use clap::Args;
use podium_compose::names;

use super::StackArgs;
use super::namespace::Namespace;
use crate::cluster::objects::Pod;
use crate::connect::{Api, api};
use crate::{output, progress};

/// How soon the log of a new or restarted pod is followed.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    target: StackArgs,
    /// Services to show. Defaults to all.
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stream new lines.
    #[arg(long, short)]
    follow: bool,
    /// Start with only this many of the most recent lines.
    #[arg(long, short_alias = 'n', value_name = "LINES", value_parser = parse_tail)]
    tail: Option<u32>,
    /// Show each line's time.
    #[arg(long)]
    timestamps: bool,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = Arc::new(options.target.at.api(dir)?);
    let namespace = Namespace { api: &api, name: &options.target.stack };
    namespace.select_workloads(&options.services)?;
    if options.follow {
        return progress::silently(|| follow(&api, &namespace, options));
    }
    for pod in options.list_pods(&namespace)? {
        let log = api::text(&api.get(&options.log_path(&namespace, &pod))?)?;
        let lines: Vec<String> =
            log.lines().map(|line| format!("{} | {line}", pod.name())).collect();
        if !output::log(lines.iter().map(String::as_str))? {
            break;
        }
    }
    Ok(())
}

/// Docker's `all` stands for no limit.
fn parse_tail(text: &str) -> Result<u32, std::num::ParseIntError> {
    if text == "all" { Ok(u32::MAX) } else { text.parse() }
}

impl Options {
    /// Lists the selected pods that have a log.
    fn list_pods(&self, namespace: &Namespace<'_>) -> anyhow::Result<Vec<Pod>> {
        let mut pods = namespace.list_own_pods()?;
        pods.retain(|pod| {
            self.services.is_empty()
                || self.services.iter().any(|name| names::service(name) == pod.metadata.service())
        });
        pods.retain(|pod| !pod.container_status().container_id.is_empty());
        Ok(pods)
    }

    fn log_path(&self, namespace: &Namespace<'_>, pod: &Pod) -> String {
        let tail = self.tail.map(|lines| format!("&tailLines={lines}")).unwrap_or_default();
        format!(
            "{}/log?timestamps={}&follow={}{tail}",
            namespace.path("Pod", pod.name()),
            self.timestamps,
            self.follow
        )
    }
}

/// Follows each run of each container in a thread of its own, until standard output is closed.
fn follow(api: &Arc<Api>, namespace: &Namespace<'_>, options: &Options) -> anyhow::Result<()> {
    let (closed, on_closed) = mpsc::channel();
    let mut followed = BTreeSet::new();
    loop {
        for pod in options.list_pods(namespace)? {
            if !followed.insert(pod.container_status().container_id.clone()) {
                continue;
            }
            let path = options.log_path(namespace, &pod);
            let api = Arc::clone(api);
            let closed = closed.clone();
            std::thread::spawn(move || match copy_lines(&api, &path, pod.name()) {
                Ok(true) => {}
                Ok(false) => drop(closed.send(())),
                Err(error) => super::project::warn(&format!(
                    "cannot follow the log of {}: {error:#}",
                    pod.name()
                )),
            });
        }
        if on_closed.recv_timeout(LIST_INTERVAL).is_ok() {
            return Ok(());
        }
    }
}

/// Returns `false` if standard output is closed.
fn copy_lines(api: &Api, path: &str, pod: &str) -> anyhow::Result<bool> {
    let print = |line: &str| output::log([format!("{pod} | {}", line.trim_end()).as_str()]);
    match api.follow(path)? {
        Ok(mut stream) => {
            while let Some(line) = stream.next_line()? {
                if !print(&String::from_utf8_lossy(&line))? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        Err(response) => api::text(&response)?.lines().try_fold(true, |_, line| print(line)),
    }
}
