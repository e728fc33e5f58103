//! Draws the history as line plots in SVG. The labels are HTML, so they keep their size when a plot is stretched.

use maud::{Html, html};

use crate::history::Point;

/// A line's name, and its value in an interval.
pub(crate) type Series = (&'static str, fn(&Point) -> Option<f64>);

/// The names of a unit's multiples, and the factor between them.
pub(crate) struct Unit(pub &'static [&'static str], pub f64);

impl Unit {
    /// The size and name of the multiple that suits a value.
    fn multiple(&self, value: f64) -> (f64, &'static str) {
        let multiples = (0..).zip(self.0).map(|(power, name)| (self.1.powi(power), *name));
        multiples.take_while(|(size, _)| *size <= value.max(1.0)).last().unwrap_or((1.0, ""))
    }

    fn format(&self, value: f64) -> String {
        let (size, name) = self.multiple(value);
        let precision = if value / size < 100.0 { 10.0 } else { 1.0 };
        format!("{}{name}", (value / size * precision).round() / precision)
    }

    /// A round number that is at least `value`.
    fn ceiling(&self, value: f64) -> f64 {
        let (size, _) = self.multiple(value);
        let decade = size * 10_f64.powf((value / size).max(1.0).log10().floor());
        [2.0, 4.0, 6.0, 8.0].into_iter().map(|step| step * decade).find(|top| *top >= value).unwrap_or(10.0 * decade)
    }
}

/// Plots the last hour, or less if the daemon is younger.
pub(crate) fn plot(title: &str, points: &[Point], unit: &Unit, series: &[Series]) -> Html {
    let oldest = points.first().map_or(0.0, |point| point.age_sec.0);
    let minutes = (oldest / 120.0).ceil().clamp(1.0, 30.0) * 2.0;
    let peak = series.iter().flat_map(|(_, value)| points.iter().filter_map(*value)).fold(0.0, f64::max);
    let top = unit.ceiling(peak);
    let description = format!("{title} in the last {minutes} minutes, with a peak of {}", unit.format(peak));
    html! {
        section.card.plot {
            h2 { (title) }
            ul.legend {
                @for (name, value) in series {
                    li { (name) " " b { (points.last().and_then(*value).map_or("idle".into(), |now| unit.format(now))) } }
                }
            }
            div.y aria-hidden="true" { span { (unit.format(top)) } span { (unit.format(top / 2.0)) } span { "0" } }
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" aria-label=(description) {
                path.grid d="M0 0H100M0 50H100M0 100H100" {}
                g { @for (_, value) in series { path d=(outline(points, *value, minutes * 60.0, top)) {} } }
            }
            div.x aria-hidden="true" { span { (minutes) " min ago" } span { (minutes / 2.0) " min" } span { "now" } }
        }
    }
}

/// The path of a line in a square of 100 units. Intervals without a value leave a gap.
fn outline(points: &[Point], value: fn(&Point) -> Option<f64>, span_sec: f64, top: f64) -> String {
    let x = |age_sec: f64| (100.0 - 100.0 * age_sec / span_sec).max(0.0);
    let (mut path, mut is_drawing) = (String::new(), false);
    for point in points {
        let y = value(point).map(|value| 100.0 - 100.0 * value / top);
        if let Some(y) = y {
            if !is_drawing {
                path += &format!("M{:.2} {y:.1}", x(point.age_sec.0));
            }
            path += &format!("L{:.2} {y:.1}", x(point.age_sec.1));
        }
        is_drawing = y.is_some();
    }
    path
}
