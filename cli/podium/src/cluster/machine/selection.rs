//! Options that select several machines.

use clap::Args;
use podium_client::exit::ExitReason;

use crate::cluster::objects::{Machine, NODES, Node, WithJson, find_leader, list_machines};
use crate::connect::Api;
use crate::connect::api::escaped;

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct Selection {
    /// Machine names, as shown by `podium machine list`.
    #[arg(value_delimiter = ',')]
    pub(super) machine: Vec<String>,
    /// Select machines by the labels of their Nodes, such as `rack=a`.
    #[arg(long, short = 'l', value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) selector: Option<String>,
    /// Select all machines.
    #[arg(long)]
    pub(super) all: bool,
}

impl Selection {
    /// Returns the selected Nodes in the order in which changing them risks least: workers, voters, and then the
    /// leader.
    pub(super) fn list_nodes(&self, api: &Api) -> anyhow::Result<Vec<WithJson<Node>>> {
        let mut nodes: Vec<WithJson<Node>> = api.items_as(&format!(
            "{NODES}?labelSelector={}",
            escaped(self.selector.as_deref().unwrap_or_default())
        ))?;
        if let Some(name) =
            self.machine.iter().find(|name| nodes.iter().all(|node| node.name() != *name))
        {
            return Err(super::report_unknown(name));
        }
        let machines = list_machines(api)?;
        let find_machine =
            |node: &Node| machines.iter().find(|machine| machine.name() == node.name());
        nodes.retain(|node| {
            find_machine(node).is_some_and(|machine| !machine.is_expelled())
                && (self.machine.is_empty() || self.machine.iter().any(|name| name == node.name()))
        });
        if nodes.is_empty() {
            return Err(ExitReason::NotFound.because(
                "no machine matches; `kubectl get nodes --show-labels` lists the labels",
            ));
        }
        let leader = find_leader(api);
        nodes.sort_by_cached_key(|node| {
            (
                leader.as_deref() == Some(node.name()),
                find_machine(node).is_some_and(Machine::is_voter),
            )
        });
        Ok(nodes)
    }
}
