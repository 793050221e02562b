//! Scale test report with Markdown tables and plots. Results accumulate in a directory across runs.

mod plot;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use podium_scale::usage::PARTS;

use crate::measure::Measurement;
use crate::scenario::Scenario;
use plot::Plot;

const DATA: &str = "figures.json";
const TABLES: &str = "figures.md";

/// A plot's file name, title, scenario and value accessor.
type PlotSpec = (&'static str, &'static str, Scenario, fn(&Measurement) -> Option<f64>);

const PLOTS: [PlotSpec; 5] = [
    ("pod", "A pod until it runs: ms of processor", Scenario::Pods, |it| {
        Some(it.beyond_rest.total())
    }),
    ("binding", "Pods bound a second", Scenario::Pods, |it| it.bound_per_second),
    ("endpoint", "An endpoint is told to all: ms of processor", Scenario::Endpoint, |it| {
        Some(it.beyond_rest.total())
    }),
    ("idle", "Idle, with heartbeats: % of a core of the busiest member", Scenario::Idle, |it| {
        Some(it.busiest_milliseconds)
    }),
    ("memory", "Memory in the end: MiB of the largest member", Scenario::Idle, |it| {
        Some(it.resident_mib[0] as f64)
    }),
];

/// All measurements so far, from this run and earlier ones.
pub(crate) struct Report {
    folder: PathBuf,
    rows: Vec<Measurement>,
}

impl Report {
    /// Loads the results of earlier runs from a directory.
    pub(crate) fn open(folder: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))?;
        let file = folder.join(DATA);
        let rows = match fs::read(&file) {
            Ok(json) => {
                serde_json::from_slice(&json).with_context(|| file.display().to_string())?
            }
            Err(_) => Vec::new(),
        };
        Ok(Self { folder: folder.to_owned(), rows })
    }

    /// Adds or replaces the row for this scenario and cluster size, and rewrites all files.
    pub(crate) fn add(&mut self, row: Measurement) -> anyhow::Result<()> {
        let is_same = |it: &&mut Measurement| size(it) == size(&row) && it.story == row.story;
        match self.rows.iter_mut().find(is_same) {
            Some(same) => *same = row,
            None => self.rows.push(row),
        }
        self.rows.sort_by_key(size);
        fs::write(self.folder.join(DATA), serde_json::to_vec_pretty(&self.rows)?)?;
        fs::write(self.folder.join(TABLES), self.tables())?;
        for (file, title, story, value) in PLOTS {
            let mut plot = Plot::new(title);
            for row in self.rows.iter().filter(|row| row.story == story.name()) {
                plot.add(&members(row.members), row.nodes, value(row));
            }
            fs::write(self.folder.join(format!("scale-{file}.svg")), plot.to_string())?;
        }
        Ok(())
    }

    /// Renders one table per cluster, and one of idle costs.
    pub(crate) fn tables(&self) -> String {
        let mut text = String::new();
        let (idle, busy): (Vec<_>, Vec<_>) = self.rows.iter().partition(|row| is_idle(row));
        for rows in busy.chunk_by(|one, other| size(one) == size(other)) {
            let lines: Vec<String> = rows.iter().map(|row| line(row)).collect();
            // Writing to a string does not fail.
            let _ =
                writeln!(text, "{}\n{}\n", head(rows[0].members, rows[0].nodes), lines.join("\n"));
        }
        let columns =
            ["", "all", &PARTS.join(" | "), "busiest member", "hollow", "writes/s", "MiB"];
        let lines: Vec<String> = idle.iter().map(|row| idle_line(row)).collect();
        text + &table("At rest: percent of one core", &columns) + "\n" + &lines.join("\n") + "\n"
    }
}

/// Renders the heading of a cluster's table.
pub(crate) fn head(count: usize, nodes: usize) -> String {
    let columns = [
        " | wall s | bound/s | ms each | beyond rest",
        &PARTS.join(" | "),
        "busiest member | hollow | writes | p50, p99 ms | MiB (most) | doubted | notes",
    ];
    table(&format!("{nodes} nodes, {}", members(count)), &columns)
}

fn table(title: &str, columns: &[&str]) -> String {
    let columns = columns.join(" | ");
    format!("### {title}\n\n| {columns} |\n|{}", "---|".repeat(columns.split('|').count()))
}

/// Formats the progress line for a finished scenario.
pub(crate) fn progress(row: &Measurement) -> String {
    if is_idle(row) {
        format!("percent of a core, as in the last table: {}", idle_line(row))
    } else {
        line(row)
    }
}

fn line(row: &Measurement) -> String {
    let milliseconds = |span: std::time::Duration| number(span.as_secs_f64() * 1e3);
    let latency =
        row.latency.map(|it| format!("{}, {}", milliseconds(it.p50), milliseconds(it.p99)));
    let cells = [
        row.title.clone(),
        number(row.wall_seconds),
        row.bound_per_second.map_or_else(|| "–".to_owned(), number),
        number(row.processor.total()),
        format!("**{}**", number(row.beyond_rest.total())),
        row.beyond_rest.0.map(number).join(" | "),
        [row.busiest_milliseconds, row.hollow_milliseconds, row.writes].map(number).join(" | "),
        latency.unwrap_or_else(|| "–".to_owned()),
        format!("{} ({})", row.resident_mib[0], row.resident_mib[1]),
        row.doubted.to_string(),
        row.notes.join("; "),
    ];
    format!("| {} |", cells.join(" | "))
}

fn idle_line(row: &Measurement) -> String {
    let cells = [
        format!("{} nodes, {}: {}", row.nodes, members(row.members), row.title),
        format!("**{}**", number(row.processor.total())),
        row.processor.0.map(number).join(" | "),
        [row.busiest_milliseconds, row.hollow_milliseconds, row.writes * 10.0]
            .map(number)
            .join(" | "),
        row.resident_mib[0].to_string(),
    ];
    format!("| {} |", cells.join(" | "))
}

fn is_idle(row: &Measurement) -> bool {
    [Scenario::Rest, Scenario::Idle].iter().any(|story| story.name() == row.story)
}

fn size(row: &Measurement) -> (usize, usize) {
    (row.members, row.nodes)
}

fn members(count: usize) -> String {
    format!("{count} member{}", if count == 1 { "" } else { "s" })
}

/// Formats a number with a sensible precision.
fn number(value: f64) -> String {
    let digits = [100.0, 10.0, 1.0].iter().filter(|least| value < **least).count();
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_merges_runs_into_well_formed_tables() {
        let folder = tempfile::tempdir().expect("a folder");
        let told = [
            (100, Scenario::Pods, 1.0),
            (100, Scenario::Idle, 1.0),
            (10, Scenario::Pods, 1.0),
            (100, Scenario::Pods, 7.0),
        ];
        for (nodes, story, wall_seconds) in told {
            let row = Measurement {
                members: 1,
                nodes,
                story: story.name(),
                wall_seconds,
                ..Measurement::default()
            };
            Report::open(folder.path()).expect("opened").add(row).expect("added");
        }
        let tables = fs::read_to_string(folder.path().join(TABLES)).expect("written");
        let tables: Vec<&str> = tables.split("### ").skip(1).collect();
        assert!(
            tables.len() == 3
                && tables[0].starts_with("10 nodes")
                && tables[1].contains("| 7.00 |")
        );
        for table in tables {
            let widths = table.lines().map(|line| line.matches('|').count());
            let widths: Vec<usize> = widths.filter(|width| *width > 0).collect();
            assert_eq!(widths, [widths[0]; 3], "{table}");
        }
        let plot = fs::read_to_string(folder.path().join("scale-pod.svg")).expect("drawn");
        assert!(plot.matches("<circle").count() == 2 && !plot.contains("NaN"), "{plot}");
    }
}
