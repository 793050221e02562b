//! Rows of the comparison with peers, and their table and plot.

use std::fmt::Write as _;

use crate::statistics::{Table, median, spread};

/// Which values of a measurement are better.
#[derive(Clone, Copy)]
pub(crate) enum Better {
    Higher,
    Lower,
}

pub(crate) struct Row {
    label: String,
    unit: &'static str,
    /// The median, or `None` if the run failed.
    podium: Option<f64>,
    peer: Option<Peer>,
    /// The median p99 latency of Podium and of the peer, in milliseconds.
    p99: Option<[f64; 2]>,
}

#[derive(Clone, Copy)]
struct Peer {
    name: &'static str,
    median: f64,
    better: Better,
}

/// The results of each round: Podium's, then the peer's.
pub(crate) type Rounds = [Vec<f64>; 2];

impl Row {
    pub(crate) fn alone(label: impl Into<String>, unit: &'static str, podium: Option<f64>) -> Self {
        Self { label: label.into(), unit, podium, peer: None, p99: None }
    }

    pub(crate) fn beside(
        label: impl Into<String>,
        unit: &'static str,
        peer: &'static str,
        rounds: &Rounds,
        better: Better,
    ) -> Self {
        let row = Self::alone(label, unit, Some(median(&rounds[0])));
        eprintln!("{}: {}; {peer}: {}", row.label, spread(&rounds[0], 1), spread(&rounds[1], 1));
        Self { peer: Some(Peer { name: peer, median: median(&rounds[1]), better }), ..row }
    }

    pub(crate) fn with_p99(self, rounds: &Rounds) -> Self {
        Self { p99: Some(rounds.each_ref().map(|it| median(it))), ..self }
    }

    fn ratio(&self) -> Option<f64> {
        Some(self.podium? / self.peer?.median)
    }

    /// Returns how many times better than the peer Podium is.
    fn advantage(&self) -> Option<f64> {
        match self.peer?.better {
            Better::Higher => self.ratio(),
            Better::Lower => self.ratio().map(f64::recip),
        }
    }
}

/// Formats a number with about three significant digits.
fn number(value: f64) -> String {
    let digits =
        if value == 0.0 { 0 } else { usize::from(value < 100.0) + usize::from(value < 10.0) };
    format!("{value:.digits$}")
}

pub(crate) fn table(rows: &[Row]) -> String {
    let columns =
        ["measurement", "unit", "Podium", "peer", "ratio", "p99 ms: Podium; peer", "p99 ratio"];
    let mut table = Table::new("Results", &columns);
    for row in rows {
        table.row(&[
            row.label.clone(),
            row.unit.to_owned(),
            row.podium.map_or_else(|| "failed".to_owned(), number),
            row.peer
                .map(|peer| format!("{}: {}", peer.name, number(peer.median)))
                .unwrap_or_default(),
            row.ratio().map(number).unwrap_or_default(),
            row.p99.map(|both| both.map(number).join("; ")).unwrap_or_default(),
            row.p99.map(|[podium, peer]| number(podium / peer)).unwrap_or_default(),
        ]);
    }
    table.finish()
}

/// Draws an SVG bar chart of the rows that have a peer, on a logarithmic axis.
pub(crate) fn plot(rows: &[Row]) -> Result<String, std::fmt::Error> {
    const TOP: usize = 56;
    const LINE: usize = 20;
    let x = |advantage: f64| (500.0 + 50.0 * advantage.log2().clamp(-2.5, 6.5)).round();
    let bars: Vec<_> =
        rows.iter().filter_map(|row| Some((row, row.peer?.name, row.advantage()?))).collect();
    let height = TOP + LINE * bars.len();
    let mut svg = String::new();
    writeln!(
        svg,
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="880" height="{height}" font-family="sans-serif" font-size="12">"#
    )?;
    writeln!(svg, r#"<rect width="100%" height="100%" fill="white"/>"#)?;
    writeln!(
        svg,
        r#"<text x="10" y="20" font-size="14">Podium's performance as a multiple of the peer's. Where the bar is orange, the peer is better.</text>"#
    )?;
    for tick in [0.25, 1.0, 4.0, 16.0, 64.0] {
        let at = x(tick);
        writeln!(
            svg,
            r#"<path d="M{at} 50V{height}" stroke="silver"/><text x="{at}" y="44" text-anchor="middle">{tick}×</text>"#
        )?;
    }
    for (line, (row, peer, value)) in bars.into_iter().enumerate() {
        let y = TOP + LINE * line + 6;
        let colour = if value >= 1.0 { "steelblue" } else { "darkorange" };
        write!(svg, r#"<text x="10" y="{y}" dy="4">{} ({peer})</text>"#, row.label)?;
        write!(
            svg,
            r#"<path d="M{} {y}H{}" stroke="{colour}" stroke-width="12"/>"#,
            x(1.0),
            x(value)
        )?;
        writeln!(
            svg,
            r#"<text x="870" y="{y}" dy="4" text-anchor="end">{}</text>"#,
            number(value)
        )?;
    }
    Ok(svg + "</svg>\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_ratios_and_marks_failed_runs() {
        let rounds = [vec![30.0, 10.0, 20.0], vec![5.0]];
        let rows = [
            Row::beside("rate", "1/s", "peer", &rounds, Better::Higher)
                .with_p99(&[vec![3.0], vec![6.0]]),
            Row::beside("time", "s", "peer", &rounds, Better::Lower),
            Row::alone("size", "MiB", None),
        ];
        let expected = "| rate | 1/s | 20.0 | peer: 5.00 | 4.00 | 3.00; 6.00 | 0.50 |\n\
            | time | s | 20.0 | peer: 5.00 | 4.00 |  |  |\n\
            | size | MiB | failed |  |  |  |  |\n";
        assert!(table(&rows).ends_with(expected), "{}", table(&rows));
        assert_eq!(rows.map(|row| row.advantage()), [Some(4.0), Some(0.25), None]);
    }
}
