//! Draws latency against the offered load as SVG. The axis of latency is logarithmic.

use trilith_benches::stats::median;

use crate::table::{Cell, Results};

/// The edges of the area inside the axes, in pixels.
const LEFT: f64 = 80.0;
const RIGHT: f64 = 690.0;
const TOP: f64 = 45.0;
const BOTTOM: f64 = 330.0;
const LEGEND_ENTRY_WIDTH: f64 = 150.0;
const COLOURS: [&str; 2] = ["#d55e00", "#0072b2"];

/// A line of the plot.
struct Series {
    label: String,
    stroke: String,
    /// The decimal logarithm of the milliseconds at each rate.
    exponents: Vec<f64>,
}

fn series(results: &Results) -> Vec<Series> {
    let mut all = Vec::new();
    for (index, (server, colour)) in results.servers.iter().zip(COLOURS).enumerate() {
        let mut add = |quantile: &str, dashes: &str, micros: fn(&Cell) -> f64| {
            let medians = results.lines.iter().map(|(_, rounds)| median(rounds[index].iter().map(micros)));
            all.push(Series {
                label: format!("{server}, {quantile}"),
                stroke: format!("stroke='{colour}' stroke-width='2' stroke-dasharray='{dashes}'"),
                exponents: medians.map(|micros| (micros.max(1.0) / 1e3).log10()).collect(),
            });
        };
        add("median", "none", |cell| cell.p50_us);
        add("p99", "6 4", |cell| cell.p99_us);
    }
    all
}

fn text(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!("<text x='{x:.0}' y='{y:.0}' text-anchor='{anchor}' dy='4'>{text}</text>\n")
}

fn line(points: impl IntoIterator<Item = (f64, f64)>, stroke: &str) -> String {
    let points = Vec::from_iter(points.into_iter().map(|(x, y)| format!("{x:.0},{y:.0}")));
    format!("<polyline points='{}' fill='none' {stroke}/>\n", points.join(" "))
}

/// `results` has a line for each of `rates`.
pub(super) fn draw(rates: &[f64], results: &Results) -> String {
    let all = series(results);
    let exponents = || all.iter().flat_map(|series| series.exponents.iter().copied());
    let (low, high) = (exponents().fold(0.0, f64::min).floor(), exponents().fold(1.0, f64::max).ceil());
    let rate_max = rates.iter().copied().fold(1.0, f64::max);
    let x = |rate: f64| LEFT + (RIGHT - LEFT) * rate / rate_max;
    let y = |exponent: f64| BOTTOM - (BOTTOM - TOP) * (exponent - low) / (high - low);

    let mut svg = String::from(
        "<svg xmlns='http://www.w3.org/2000/svg' width='720' height='385' font-family='sans-serif' font-size='13'>\n\
         <rect width='100%' height='100%' fill='white'/>\n",
    );
    for exponent in low as i32..=high as i32 {
        let at = y(exponent.into());
        svg += &line([(LEFT, at), (RIGHT, at)], "stroke='#ddd'");
        svg += &text(LEFT - 8.0, at, "end", &format!("{} ms", 10f64.powi(exponent)));
    }
    for &rate in rates {
        svg += &line([(x(rate), TOP), (x(rate), BOTTOM)], "stroke='#ddd'");
        svg += &text(x(rate), BOTTOM + 15.0, "middle", &rate.to_string());
    }
    svg += &text((LEFT + RIGHT) / 2.0, BOTTOM + 38.0, "middle", "offered updates of pods per second");

    for (index, Series { label, stroke, exponents }) in all.iter().enumerate() {
        svg += &line(rates.iter().zip(exponents).map(|(rate, exponent)| (x(*rate), y(*exponent))), stroke);
        let legend = LEFT + LEGEND_ENTRY_WIDTH * index as f64;
        svg += &line([(legend, TOP / 2.0), (legend + 26.0, TOP / 2.0)], stroke);
        svg += &text(legend + 32.0, TOP / 2.0, "start", label);
    }
    svg + "</svg>\n"
}
