//! SVG plot of a measurement against the node count, with a logarithmic x-axis and labeled points.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::number;

const SIZE: (f64, f64) = (640.0, 320.0);
/// Bounds of the plot area: left and right, bottom and top.
const ACROSS: (f64, f64) = (60.0, 580.0);
const UP: (f64, f64) = (270.0, 80.0);
const COLOURS: [&str; 3] = ["#1f6feb", "#d1242f", "#1a7f37"];

pub(super) struct Plot {
    title: &'static str,
    /// Series by name, with points ordered by node count.
    lines: BTreeMap<String, Vec<(usize, f64)>>,
}

impl Plot {
    pub(super) fn new(title: &'static str) -> Self {
        Self { title, lines: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, line: &str, nodes: usize, value: Option<f64>) {
        self.lines.entry(line.to_owned()).or_default().extend(value.map(|value| (nodes, value)));
    }
}

impl fmt::Display for Plot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let points = || self.lines.values().flatten();
        let steps: BTreeSet<usize> = points().map(|(nodes, _)| *nodes).collect();
        let log = |nodes: Option<&usize>| (*nodes.unwrap_or(&1) as f64).ln();
        let (least, span) = (log(steps.first()), log(steps.last()) - log(steps.first()));
        let most = points().map(|(_, value)| *value).fold(f64::MIN_POSITIVE, f64::max);
        let between = |(from, to): (f64, f64), part: f64| from + (to - from) * part;
        let x = |nodes: usize| {
            between(ACROSS, (log(Some(&nodes)) - least) / span.max(f64::MIN_POSITIVE))
        };
        let y = |value: f64| between(UP, value / most);
        let ((width, height), (left, right), bottom) = (SIZE, ACROSS, UP.0);
        writeln!(
            f,
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12" text-anchor="middle">"#
        )?;
        writeln!(f, r#"<rect width="{width}" height="{height}" fill="white"/>"#)?;
        writeln!(f, r#"<text x="{}" y="24" font-size="15">{}</text>"#, width / 2.0, self.title)?;
        writeln!(f, r#"<path d="M{left} {bottom}H{right}" stroke="gray"/>"#)?;
        writeln!(f, r#"<text x="{}" y="{}">nodes</text>"#, width / 2.0, bottom + 40.0)?;
        for nodes in &steps {
            writeln!(f, r#"<text x="{:.0}" y="{}">{nodes}</text>"#, x(*nodes), bottom + 20.0)?;
        }
        for (place, (name, points)) in self.lines.iter().enumerate() {
            writeln!(f, r#"<g fill="{}">"#, COLOURS[place % COLOURS.len()])?;
            writeln!(
                f,
                r#"<text x="{}" y="48">{name}</text>"#,
                left + 30.0 + 100.0 * place as f64
            )?;
            let path =
                points.iter().map(|(nodes, value)| format!("{:.0},{:.0}", x(*nodes), y(*value)));
            let (path, colour) =
                (path.collect::<Vec<_>>().join(" "), COLOURS[place % COLOURS.len()]);
            writeln!(
                f,
                r#"<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>"#
            )?;
            for (nodes, value) in points {
                let (x, y) = (x(*nodes), y(*value));
                writeln!(f, r#"<circle cx="{x:.0}" cy="{y:.0}" r="3"/>"#)?;
                writeln!(f, r#"<text x="{x:.0}" y="{:.0}">{}</text>"#, y - 8.0, number(*value))?;
            }
            writeln!(f, "</g>")?;
        }
        writeln!(f, "</svg>")
    }
}
