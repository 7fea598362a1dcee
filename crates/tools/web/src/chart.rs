//! A grouped bar chart in SVG, with its numbers in a table.

use maud::{Markup, html};

use crate::{StatusTone, format_number, table};

/// The chart's height in SVG units. Each time period is one unit wide, and the style sheet scales
/// both axes.
const CHART_HEIGHT: f64 = 100.0;

/// A data series of a bar chart, with one value per time period.
pub struct Series {
    /// The series name shown in the legend.
    pub name: &'static str,
    /// The colour of the series' bars.
    pub tone: StatusTone,
}

/// A group of bars in a chart: the value of every series for one time period.
pub struct BarGroup {
    /// The period's label.
    pub label: String,
    /// One value per series, each with the URL of a page that lists the underlying data.
    pub values: Vec<(u64, String)>,
}

/// Renders a grouped bar chart with one group per entry of `bars`, from left to right.
pub fn chart(title: &str, series: &[Series], bars: &[BarGroup]) -> Markup {
    let values = bars.iter().flat_map(|bar| &bar.values);
    let highest = values.map(|(value, _)| *value).max().unwrap_or(0);
    let names = series.iter().map(|one| format!(">{}", one.name));
    let headings: Vec<String> = std::iter::once("Period".into()).chain(names).collect();
    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
    let rows = html! {
        @for bar in bars.iter().rev() {
            tr {
                td { (bar.label) }
                @for (value, href) in &bar.values {
                    td.num { a href=(href) { (format_number(*value)) } }
                }
            }
        }
    };
    html! {
        figure.chart {
            figcaption {
                @for one in series { span class={ "key " (one.tone.css_class()) } { (one.name) } }
                span.peak { "Peak: " (format_number(highest)) }
            }
            svg role="img" aria-label=(title) preserveAspectRatio="none"
                viewBox={ "0 0 " (bars.len().max(1)) " " (CHART_HEIGHT) } {
                @for (at, bar) in bars.iter().enumerate() {
                    (render_bar_group(at, bar, series, highest))
                }
            }
            div.axis {
                @for bar in [bars.first(), bars.last()].into_iter().flatten() {
                    span { (bar.label) }
                }
            }
        }
        details { summary { "Show data table" } (table(title, &headings, rows)) }
    }
}

/// Renders the bars of one time period. Bars are grouped, not stacked, because a message can be in
/// several series.
fn render_bar_group(at: usize, bar: &BarGroup, series: &[Series], highest: u64) -> Markup {
    let width = 0.8 / series.len() as f64;
    html! {
        @for (place, ((value, _), one)) in bar.values.iter().zip(series).enumerate() {
            @let height = CHART_HEIGHT * *value as f64 / highest.max(1) as f64;
            @let x = at as f64 + 0.1 + place as f64 * width;
            rect class=(one.tone.css_class()) x=(format!("{x:.2}")) width=(format!("{width:.2}"))
                y=(format!("{:.2}", CHART_HEIGHT - height)) height=(format!("{height:.2}")) {
                title { (bar.label) ": " (format_number(*value)) " " (one.name) }
            }
        }
    }
}
