//! `podium logs`: what a machine says, and what it said in boots before.
//!
//! Of a rig's machine it is the serial console. Otherwise the cluster is asked, which knows it of dead machines too.
//! With `--pod` it is the log of a pod, which nodes keep for a day after the pod was deleted.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use podium_client::exit::Exit;
use podium_local_cluster::console::Console;
use podium_local_cluster::links::{machine_name, parse_machine};

use super::objects::{MACHINES, text};
use crate::connect::api::{self, escaped};
use crate::connect::{Api, Where};
use crate::{output, progress};

/// Until a console is looked at again: it is a file.
const PAUSE: Duration = Duration::from_millis(200);

/// Whose words.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: Where,
    /// Which machine; a rig's first, or a cluster's only one, if left out.
    machine: Option<String>,
    /// Which of its boots: 0 is the last one, -1 the one before it.
    #[arg(long, allow_negative_numbers = true)]
    boot: Option<i32>,
    /// Go on as the machine says more.
    #[arg(long, short)]
    follow: bool,
    /// The log of this pod instead, also if it was deleted within the last day.
    #[arg(long, conflicts_with_all = ["machine", "boot", "follow"])]
    pod: Option<String>,
    /// The pod's namespace; the context's if left out.
    #[arg(long, short, requires = "pod")]
    namespace: Option<String>,
    /// Which of the pod's containers, if it has several.
    #[arg(long, short, requires = "pod")]
    container: Option<String>,
    /// The pod that was deleted, although there is a new one of its name.
    #[arg(long, requires = "pod")]
    deleted: bool,
}

/// Prints them.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    if let Some(pod) = &options.pod {
        return show_pod(&options.at.api(dir)?, pod, options);
    }
    let rig = options.at.rig(dir);
    let machine = options.machine.clone().or_else(|| rig.as_ref().map(|_| machine_name(0)));
    let index = machine.as_deref().and_then(|name| parse_machine(name).ok());
    let console = rig.zip(index).map(|(rig, index)| rig.machine(index).join("console.log"));
    if let Some(console) = console.filter(|file| options.boot.is_none() && file.exists()) {
        return show_console(&console, options.follow);
    }
    let api = options.at.api(dir)?;
    ask(&api, &machine.map_or_else(|| only_machine(&api), Ok)?, options)
}

fn show_pod(api: &Api, pod: &str, options: &Options) -> anyhow::Result<()> {
    let Options { namespace, container, deleted, .. } = options;
    let namespace = escaped(namespace.as_deref().unwrap_or(api.namespace()));
    let container = container.as_ref().map(|it| format!("&container={}", escaped(it)));
    let container = container.unwrap_or_default();
    let path = format!("/api/v1/namespaces/{namespace}/pods/{}/log", escaped(pod));
    let ask = |deleted: bool| api.get(&format!("{path}?deleted={deleted}{container}"));
    let mut answer = ask(*deleted)?;
    if answer.status == 404 && !deleted {
        answer = ask(true)?;
    }
    output::log(api::text(&answer)?.lines()).map(drop)
}

fn show_console(path: &Path, follow: bool) -> anyhow::Result<()> {
    let mut console = Console::open(path);
    let show = || {
        let is_read = output::log(console.lines().iter().map(String::as_str))?;
        Ok((!is_read || !follow).then_some(()))
    };
    progress::until(Duration::MAX, PAUSE, show).map(drop)
}

fn only_machine(api: &Api) -> anyhow::Result<String> {
    let machines = api.items(MACHINES)?;
    match machines.iter().map(|it| text(it, "/metadata/name")).collect::<Vec<_>>().as_slice() {
        [only] => Ok((*only).to_owned()),
        names => Err(Exit::Usage.because(format!("name a machine: {}", names.join(", ")))),
    }
}

fn ask(api: &Api, machine: &str, options: &Options) -> anyhow::Result<()> {
    let boot = options.boot.unwrap_or_default();
    let path = format!("{MACHINES}/{}/log?boot={boot}", escaped(machine));
    if options.follow
        && let Ok(mut lines) = api.follow(&format!("{path}&follow=true"))?
    {
        while let Some(line) = lines.next_line()? {
            if !output::log([&*String::from_utf8_lossy(&line)])? {
                break;
            }
        }
        return Ok(());
    }
    // Without following, or to hear why not.
    output::log(api::text(&api.get(&path)?)?.lines()).map(drop)
}
