//! Pure text renderer for `podium top`. It uses no colors, and marks unhealthy rows with `!`.

use super::snapshot::{ClusterSnapshot, NodeRow, PodRow, ResourceUsage, SortOrder};
use crate::cluster::objects::{Subject, Trouble};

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
pub(super) fn render_all(snapshot: &ClusterSnapshot) -> Vec<String> {
    let parts = [
        vec![render_header(snapshot)],
        render_troubles(snapshot, PAGE_COLUMNS),
        render_nodes(snapshot),
        render_pods(snapshot, usize::MAX),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&String::new())
}

/// Renders one screen and returns the clamped scroll offset. Problems and nodes each get at most a third of it.
pub(super) fn render_screen(snapshot: &ClusterSnapshot, view: &View) -> (Vec<String>, usize) {
    let mut lines = vec![render_header(snapshot)];
    if let Some(error) = &view.stale {
        lines.extend(wrap("! the data is stale: ", error, view.columns).into_iter().take(2));
    }
    let section_rows = (view.rows.saturating_sub(lines.len() + 4) / 3).max(2);
    for mut part in [render_troubles(snapshot, view.columns), render_nodes(snapshot)] {
        if part.len() > section_rows {
            let more = part.split_off(section_rows - 1).len();
            part.push(format!("  … {more} more lines: `podium top --once`"));
        }
        if !part.is_empty() {
            lines.push(String::new());
        }
        lines.extend(part);
    }
    let pods = render_pods(snapshot, view.columns / 2);
    let pod_rows = view.rows.saturating_sub(lines.len() + 3);
    let scrolled = view.scrolled.min(snapshot.pods.len().saturating_sub(pod_rows));
    lines.push(String::new());
    lines.extend(pods.iter().take(1).chain(pods.iter().skip(1 + scrolled).take(pod_rows)).cloned());
    lines.resize(view.rows.saturating_sub(1), String::new());
    lines.push(render_footer(view.order, scrolled, pod_rows, snapshot.pods.len()));
    let fit = |line: &String| {
        line.chars().filter(|character| !character.is_control()).take(view.columns).collect()
    };
    (lines.iter().map(fit).collect(), scrolled)
}

fn render_header(ClusterSnapshot { cluster, nodes, pods, .. }: &ClusterSnapshot) -> String {
    let ready = nodes.iter().filter(|node| node.ready).count();
    let nodes = match nodes.len() {
        0 => String::new(),
        total => format!("{ready} of {total} nodes Ready, "),
    };
    let healthy = pods.iter().filter(|pod| pod.is_healthy()).count();
    format!("cluster {cluster}: {nodes}{healthy} of {} pods healthy", pods.len())
}

fn render_footer(order: SortOrder, scrolled: usize, visible_rows: usize, pods: usize) -> String {
    let order = format!("{order:?}").to_lowercase();
    let position = match pods > visible_rows {
        true => format!("  ↑↓ {}-{} of {pods}", scrolled + 1, scrolled + visible_rows),
        false => String::new(),
    };
    format!("by {order}: c cpu, m memory, r restarts, n name  q quit{position}")
}

/// Renders each problem with its remedy, and then the data that could not be read, wrapped at `columns`.
fn render_troubles(snapshot: &ClusterSnapshot, columns: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for trouble in &snapshot.troubles {
        let Trouble { about: Subject { kind, namespace, name }, severity, cause, next, .. } =
            &trouble.view;
        let name = if namespace.is_empty() { name } else { &format!("{namespace}/{name}") };
        lines.extend(wrap("! ", &format!("{severity}, {kind} {name}: {cause}"), columns));
        lines.extend(wrap("  → ", next, columns));
    }
    lines.extend(snapshot.missing.iter().flat_map(|error| wrap("? ", error, columns)));
    lines
}

fn render_nodes(snapshot: &ClusterSnapshot) -> Vec<String> {
    let headings = ["  NODE", "STATUS", ">CPU", "", ">MEMORY", "", ">PODS", ">DISK"];
    render_table(headings, snapshot.nodes.iter().map(format_node))
}

fn format_node(node: &NodeRow) -> [String; 8] {
    let ready = if node.ready { "Ready" } else { "NotReady" };
    let usage_bar = |amount: fn(ResourceUsage) -> i64| {
        render_bar(node.usage.map(amount), node.allocatable.map(amount))
    };
    [
        mark_unhealthy(node.ready, &node.name),
        if node.cordoned { format!("{ready},cordoned") } else { ready.to_owned() },
        format_cpu(node.usage),
        usage_bar(|usage| usage.cpu_millicores),
        format_memory(node.usage),
        usage_bar(|usage| usage.memory_bytes),
        node.pods.to_string(),
        node.disk_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%")),
    ]
}

/// Renders the pod table. Long names are elided in the middle, because a workload's pods differ at the end.
fn render_pods(snapshot: &ClusterSnapshot, name_columns: usize) -> Vec<String> {
    let row = |pod: &PodRow| {
        let mut name: Vec<char> = pod.name().chars().collect();
        if name.len() > name_columns {
            let half = name_columns / 2;
            name = [&name[..half], &['…'], &name[name.len() - half..]].concat();
        }
        let state = &pod.state;
        [
            mark_unhealthy(pod.is_healthy(), &String::from_iter(name)),
            format_cpu(pod.usage),
            format_memory(pod.usage),
            state.status.clone(),
            format!("{}/{}", state.ready, state.containers),
            state.restarts.to_string(),
            pod.node.clone(),
        ]
    };
    let headings = ["  POD", ">CPU", ">MEMORY", "STATUS", "READY", ">RESTARTS", "NODE"];
    render_table(headings, snapshot.pods.iter().map(row))
}

fn mark_unhealthy(is_healthy: bool, name: &str) -> String {
    format!("{} {name}", if is_healthy { ' ' } else { '!' })
}

fn format_cpu(usage: Option<ResourceUsage>) -> String {
    usage.map_or_else(|| "-".to_owned(), |usage| format!("{}m", usage.cpu_millicores))
}

fn format_memory(usage: Option<ResourceUsage>) -> String {
    usage.map_or_else(|| "-".to_owned(), |usage| format!("{}Mi", usage.memory_bytes >> 20))
}

fn render_bar(used: Option<i64>, capacity: Option<i64>) -> String {
    let Some((used, capacity)) = used.zip(capacity).filter(|(_, capacity)| *capacity > 0) else {
        return String::new();
    };
    let percent = i128::from(used) * 100 / i128::from(capacity);
    let mark = |tenth: i128| if percent * BAR >= tenth * 100 + 50 { '#' } else { '.' };
    format!("[{}] {percent:3}%", (0..BAR).map(mark).collect::<String>())
}

/// Renders a table, or nothing without rows. A heading that starts with `>` right-aligns its column.
fn render_table<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Vec<String> {
    let titles = headings.map(|heading| heading.trim_start_matches('>').to_owned());
    let rows: Vec<[String; N]> = std::iter::once(titles).chain(rows).collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default().min(400)
    });
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(headings).zip(widths).filter(|(_, width)| *width > 0);
        let cells = cells.map(|((cell, heading), width)| match heading.starts_with('>') {
            true => format!("{cell:>width$}"),
            false => format!("{cell:width$}"),
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    if rows.len() == 1 { Vec::new() } else { rows.iter().map(line).collect() }
}

/// Word-wraps text after `prefix`.
fn wrap(prefix: &str, text: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < columns => {
                *line += &format!(" {word}");
            }
            Some(_) => lines.push(format!("    {word}")),
            None => lines.push(format!("{prefix}{word}")),
        }
    }
    lines
}

#[cfg(test)]
mod tests;
