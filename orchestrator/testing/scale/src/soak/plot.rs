//! Plots the measurements of a soak test over time as an SVG, one chart below the other.

use std::time::Duration;

use super::growth::{Chart, Sample, charts, percentile};

const LEFT: f64 = 50.0;
const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 100.0;
/// Above each chart, for its title.
const GAP: f64 = 36.0;
/// A colorblind-safe palette.
const COLOURS: [&str; 3] = ["#0072b2", "#e69f00", "#009e73"];

pub(crate) fn draw(samples: &[Sample], between: Duration) -> String {
    let charts = charts(samples);
    let (right, bottom) = (LEFT + WIDTH, (GAP + HEIGHT) * charts.len() as f64);
    let (width, height) = (right + 20.0, bottom + 26.0);
    let minutes = between.as_secs() * samples.len() as u64 / 60;
    let panels = charts
        .iter()
        .zip(0..)
        .map(|(chart, row)| panel(chart, GAP + (GAP + HEIGHT) * f64::from(row)));
    let (panels, below) = (panels.collect::<String>(), bottom + 16.0);
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="#fff"/>
{panels}<text x="{LEFT}" y="{below}">0</text><text x="{right}" y="{below}" text-anchor="end">{minutes} minutes</text>
</svg>
"##
    )
}

/// Renders a chart, clipping outliers such as latencies during faults.
fn panel(chart: &Chart, top: f64) -> String {
    let usual = chart.curves.iter().map(|(_, values)| percentile(values, 60));
    let most = (usual.fold(1.0, f64::max) * 2.0).ceil();
    let (title, above, bottom, label) = (chart.title, top - 8.0, top + HEIGHT, LEFT - 6.0);
    let mut out = format!(
        r##"<text x="{LEFT}" y="{above}" font-weight="bold">{title}</text>
<rect x="{LEFT}" y="{top}" width="{WIDTH}" height="{HEIGHT}" fill="none" stroke="#bbb"/>
<g text-anchor="end"><text x="{label}" y="{top}" dy="10">{most}</text><text x="{label}" y="{bottom}">0</text></g>
"##
    );
    for (((name, values), colour), place) in chart.curves.iter().zip(COLOURS).zip(0..) {
        let point = |(at, value): (usize, &f64)| {
            let x = LEFT + WIDTH * (at + 1) as f64 / values.len() as f64;
            format!("{x:.0},{:.0} ", bottom - HEIGHT * (value / most).min(1.0))
        };
        let points: String = values.iter().enumerate().map(point).collect();
        let x = LEFT + WIDTH - 110.0 + 40.0 * f64::from(place);
        out += &format!(
            r#"<polyline fill="none" stroke="{colour}" points="{points}"/><text x="{x}" y="{above}" fill="{colour}">{name}</text>
"#
        );
    }
    out
}
