//! Pure text renderer for `podium top`. It uses no colors, and marks unhealthy rows with `!`.

use serde_json::Value;

use super::snapshot::{ClusterSnapshot, NodeRow, PodRow, ResourceUsage, SortOrder};
use crate::cluster::objects::text;

/// Width of a usage bar; each mark is 10%.
const BAR: i128 = 10;
/// Line width when the output is not a terminal.
const PAGE_COLUMNS: usize = 120;

/// The terminal's view state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct View {
    pub(super) rows: usize,
    pub(super) columns: usize,
    pub(super) order: SortOrder,
    /// The scroll offset in the pod list.
    pub(super) scrolled: usize,
    /// The refresh error, if the data is stale.
    pub(super) stale: Option<String>,
}

/// Renders everything, without a height limit.
pub(super) fn whole(sight: &ClusterSnapshot) -> Vec<String> {
    let parts =
        [vec![head(sight)], troubles(sight, PAGE_COLUMNS), nodes(sight), pods(sight, usize::MAX)];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&String::new())
}

/// Renders one screen and returns the clamped scroll offset. Problems and nodes each get at most a third of it.
pub(super) fn fitted(sight: &ClusterSnapshot, view: &View) -> (Vec<String>, usize) {
    let mut lines = vec![head(sight)];
    if let Some(why) = &view.stale {
        lines.extend(wrapped("! the data is stale: ", why, view.columns).into_iter().take(2));
    }
    let third = (view.rows.saturating_sub(lines.len() + 4) / 3).max(2);
    for mut part in [troubles(sight, view.columns), nodes(sight)] {
        if part.len() > third {
            let more = part.split_off(third - 1).len();
            part.push(format!("  … {more} more lines: `podium top --once`"));
        }
        if !part.is_empty() {
            lines.push(String::new());
        }
        lines.extend(part);
    }
    let pods = pods(sight, view.columns / 2);
    let room = view.rows.saturating_sub(lines.len() + 3);
    let scrolled = view.scrolled.min(sight.pods.len().saturating_sub(room));
    lines.push(String::new());
    lines.extend(pods.iter().take(1).chain(pods.iter().skip(1 + scrolled).take(room)).cloned());
    lines.resize(view.rows.saturating_sub(1), String::new());
    lines.push(foot(view.order, scrolled, room, sight.pods.len()));
    let fit =
        |line: &String| line.chars().filter(|it| !it.is_control()).take(view.columns).collect();
    (lines.iter().map(fit).collect(), scrolled)
}

fn head(ClusterSnapshot { cluster, nodes, pods, .. }: &ClusterSnapshot) -> String {
    let ready = nodes.iter().filter(|node| node.ready).count();
    let nodes = match nodes.len() {
        0 => String::new(),
        all => format!("{ready} of {all} nodes Ready, "),
    };
    let well = pods.iter().filter(|pod| pod.is_healthy()).count();
    format!("cluster {cluster}: {nodes}{well} of {} pods healthy", pods.len())
}

fn foot(order: SortOrder, scrolled: usize, room: usize, pods: usize) -> String {
    let order = format!("{order:?}").to_lowercase();
    let place = match pods > room {
        true => format!("  ↑↓ {}-{} of {pods}", scrolled + 1, scrolled + room),
        false => String::new(),
    };
    format!("by {order}: c cpu, m memory, r restarts, n name  q quit{place}")
}

fn troubles(sight: &ClusterSnapshot, columns: usize) -> Vec<String> {
    let trouble = |it: &Value| {
        let name = match text(it, "/about/namespace") {
            "" => text(it, "/about/name").to_owned(),
            namespace => format!("{namespace}/{}", text(it, "/about/name")),
        };
        let (severity, kind) = (text(it, "/severity"), text(it, "/about/kind"));
        let cause = format!("{severity}, {kind} {name}: {}", text(it, "/cause"));
        [wrapped("! ", &cause, columns), wrapped("  → ", text(it, "/next"), columns)].concat()
    };
    let missing = sight.missing.iter().flat_map(|words| wrapped("? ", words, columns));
    sight.troubles.iter().flat_map(trouble).chain(missing).collect()
}

fn nodes(sight: &ClusterSnapshot) -> Vec<String> {
    let row = |node: &NodeRow| {
        let ready = if node.ready { "Ready" } else { "NotReady" };
        let status = if node.cordoned { format!("{ready},cordoned") } else { ready.to_owned() };
        let share =
            |of: fn(ResourceUsage) -> i64| bar(node.usage.map(of), node.allocatable.map(of));
        let (cpus, bytes) = (share(|it| it.cpu_millicores), share(|it| it.memory_bytes));
        let (name, pods) = (marked(node.ready, &node.name), node.pods.to_string());
        let disk =
            node.disk_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%"));
        [name, status, cpu(node.usage), cpus, memory(node.usage), bytes, pods, disk]
    };
    table(
        ["  NODE", "STATUS", ">CPU", "", ">MEMORY", "", ">PODS", ">DISK"],
        sight.nodes.iter().map(row),
    )
}

/// Renders the pod table. Long names are elided in the middle, because a workload's pods differ at the end.
fn pods(sight: &ClusterSnapshot, name_columns: usize) -> Vec<String> {
    let row = |pod: &PodRow| {
        let mut name: Vec<char> = pod.name().chars().collect();
        if name.len() > name_columns {
            let half = name_columns / 2;
            name = [&name[..half], &['…'], &name[name.len() - half..]].concat();
        }
        let state = &pod.state;
        [
            marked(pod.is_healthy(), &String::from_iter(name)),
            cpu(pod.usage),
            memory(pod.usage),
            state.status.clone(),
            format!("{}/{}", state.ready, state.containers),
            state.restarts.to_string(),
            pod.node.clone(),
        ]
    };
    let heads = ["  POD", ">CPU", ">MEMORY", "STATUS", "READY", ">RESTARTS", "NODE"];
    table(heads, sight.pods.iter().map(row))
}

fn marked(is_well: bool, name: &str) -> String {
    format!("{} {name}", if is_well { ' ' } else { '!' })
}

fn cpu(usage: Option<ResourceUsage>) -> String {
    usage.map_or_else(|| "-".to_owned(), |it| format!("{}m", it.cpu_millicores))
}

fn memory(usage: Option<ResourceUsage>) -> String {
    usage.map_or_else(|| "-".to_owned(), |it| format!("{}Mi", it.memory_bytes >> 20))
}

fn bar(used: Option<i64>, all: Option<i64>) -> String {
    let Some((used, all)) = used.zip(all).filter(|(_, all)| *all > 0) else { return String::new() };
    let percent = i128::from(used) * 100 / i128::from(all);
    let mark = |tenth: i128| if percent * BAR >= tenth * 100 + 50 { '#' } else { '.' };
    format!("[{}] {percent:3}%", (0..BAR).map(mark).collect::<String>())
}

/// Renders a table, or nothing without rows. A heading that starts with `>` right-aligns its column.
fn table<const N: usize>(heads: [&str; N], rows: impl Iterator<Item = [String; N]>) -> Vec<String> {
    let titles = heads.map(|head| head.trim_start_matches('>').to_owned());
    let rows: Vec<[String; N]> = std::iter::once(titles).chain(rows).collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default().min(400)
    });
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(heads).zip(widths).filter(|(_, width)| *width > 0);
        let cells = cells.map(|((cell, head), width)| match head.starts_with('>') {
            true => format!("{cell:>width$}"),
            false => format!("{cell:width$}"),
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    if rows.len() == 1 { Vec::new() } else { rows.iter().map(line).collect() }
}

/// Word-wraps text after the prefix `lead`.
fn wrapped(lead: &str, words: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in words.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < columns => {
                *line += &format!(" {word}");
            }
            Some(_) => lines.push(format!("    {word}")),
            None => lines.push(format!("{lead}{word}")),
        }
    }
    lines
}

#[cfg(test)]
mod tests;
