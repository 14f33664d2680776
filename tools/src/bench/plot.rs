//! Draws two SVG charts for each operation: latency over time, and latency by percentile.

use std::time::Duration;

use trilith_gocompat::format_duration;

use crate::load::{Measurements, SECOND_PERCENTILES};

/// The size of a chart's area in pixels, and the margin on each side of it.
const WIDTH: f64 = 440.0;
const HEIGHT: f64 = 260.0;
const MARGIN: f64 = 60.0;
/// From the Okabe-Ito palette, which readers with colour blindness can tell apart.
const COLOURS: [&str; SECOND_PERCENTILES.len() + 1] = ["#0072b2", "#009e73", "#e69f00", "#cc79a7", "#d55e00"];
const CURVE_POINTS: u32 = 200;

pub(super) fn svg(results: &[(&'static str, &Measurements)]) -> String {
    let (column, row) = (WIDTH + 2.0 * MARGIN, HEIGHT + 2.0 * MARGIN);
    let (width, height) = (2.0 * column, results.len() as f64 * row);
    let mut out = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' viewBox='0 0 {width} {height}' \
         font-family='sans-serif' font-size='12' text-anchor='middle'>\n\
         <rect width='100%' height='100%' fill='white'/>\n"
    );
    for (at, (operation, measured)) in results.iter().enumerate() {
        let top = MARGIN + at as f64 * row;
        let charts =
            [(MARGIN, over_time(operation, measured)), (MARGIN + column, by_percentile(operation, measured))];
        for (left, chart) in charts {
            out += &format!("<g transform='translate({left} {top})'>\n{}</g>\n", chart.svg);
        }
    }
    out + "</svg>\n"
}

fn over_time(operation: &str, measured: &Measurements) -> Chart {
    let seconds = measured.seconds.len();
    let title = format!("{operation}: latency over time");
    let mut chart = Chart::new(measured, &title, "seconds since the start", seconds as f64);
    for second in (0..=seconds).step_by(seconds.div_ceil(10).max(1)) {
        chart.tick(second as f64, &second.to_string());
    }

    for (series, colour) in COLOURS.into_iter().enumerate() {
        let name = SECOND_PERCENTILES.get(series).map_or("max".to_owned(), |percent| format!("p{percent}"));
        chart.text(
            WIDTH / 2.0 + (series as f64 - 2.0) * 60.0,
            -10.0,
            &format!("fill='{colour}'"),
            &format!("● {name}"),
        );
        let points = measured.seconds.iter().enumerate().map(|(at, second)| {
            let latency = second.percentiles.get(series).copied().unwrap_or(second.totals.max);
            (second.totals.count > 0).then_some((at as f64 + 0.5, latency))
        });
        chart.line(colour, points);
    }
    chart
}

/// The horizontal axis counts nines: 1 is 90 %, 2 is 99 %.
fn by_percentile(operation: &str, measured: &Measurements) -> Chart {
    let (count, errors) = (measured.totals.count, measured.requests() - measured.totals.count);
    let nines = (count.max(10) as f64).log10().ceil();
    let quantile = |nines: f64| 1.0 - 0.1f64.powf(nines);
    let axis = format!("percentile of {count} successes ({errors} errors)");
    let mut chart = Chart::new(measured, &format!("{operation}: latency by percentile"), &axis, nines);
    for tick in 0..=nines as usize {
        chart.tick(tick as f64, &format!("{:.*}", tick.saturating_sub(2), 100.0 * quantile(tick as f64)));
    }
    let steps = (0..=CURVE_POINTS).map(|step| nines * f64::from(step) / f64::from(CURVE_POINTS));
    chart.line(COLOURS[0], steps.map(|x| (count > 0).then(|| (x, measured.quantile(quantile(x))))));
    chart
}

/// A chart with a logarithmic latency axis.
struct Chart {
    svg: String,
    max_x: f64,
    /// The ends of the latency axis, in powers of ten nanoseconds.
    decades: (f64, f64),
}

impl Chart {
    fn new(measured: &Measurements, title: &str, axis: &str, max_x: f64) -> Chart {
        let (low, high) = (decade(measured.totals.min).floor(), decade(measured.totals.max).floor() + 1.0);
        let mut chart = Chart { svg: String::new(), max_x, decades: (low, high) };
        chart.text(WIDTH / 2.0, -32.0, "font-size='15' font-weight='bold'", title);
        chart.text(WIDTH / 2.0, HEIGHT + 38.0, "", axis);
        for power in low as u32..=high as u32 {
            let latency = Duration::from_nanos(10u64.saturating_pow(power));
            let y = chart.y(latency);
            chart.svg += &format!("<path d='M0 {y:.1}h{WIDTH}' stroke='#ddd'/>\n");
            chart.text(-6.0, y + 4.0, "text-anchor='end'", &format_duration(latency));
        }
        chart
    }

    fn y(&self, latency: Duration) -> f64 {
        HEIGHT * (self.decades.1 - decade(latency)) / (self.decades.1 - self.decades.0)
    }

    fn text(&mut self, x: f64, y: f64, style: &str, text: &str) {
        self.svg += &format!("<text x='{x:.1}' y='{y:.1}' {style}>{text}</text>\n");
    }

    fn tick(&mut self, x: f64, label: &str) {
        let x = WIDTH * x / self.max_x;
        self.svg += &format!("<path d='M{x:.1} 0v{HEIGHT}' stroke='#ddd'/>\n");
        self.text(x, HEIGHT + 18.0, "", label);
    }

    /// Draws a line with a gap for each missing point. A dot begins each part, so that single points show.
    fn line(&mut self, colour: &str, points: impl Iterator<Item = Option<(f64, Duration)>>) {
        let (mut path, mut connected) = (String::new(), false);
        for point in points {
            if let Some((x, latency)) = point {
                let (x, y) = (WIDTH * x / self.max_x, self.y(latency));
                path += &format!("{}{x:.1} {y:.1}", if connected { 'L' } else { 'M' });
                if !connected {
                    self.svg += &format!("<circle cx='{x:.1}' cy='{y:.1}' r='3' fill='{colour}'/>\n");
                }
            }
            connected = point.is_some();
        }
        self.svg += &format!("<path d='{path}' fill='none' stroke='{colour}' stroke-width='1.5'/>\n");
    }
}

/// Latencies below a microsecond are drawn as one microsecond.
fn decade(latency: Duration) -> f64 {
    (latency.as_nanos().max(1000) as f64).log10()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Recorder;

    #[test]
    fn a_second_without_answers_is_a_gap() {
        let svg = svg(&[("put", &Measurements::example()), ("empty", &Recorder::start().finish())]);
        // The maxima of 59 and 100 ms, on an axis from 1 ms to 1 s.
        assert!(svg.contains("d='M73.3 106.5M366.7 86.7'"), "{svg}");
        assert!(svg.contains("L440.0 87.0'"), "the 99th percentile: {svg}");
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}
