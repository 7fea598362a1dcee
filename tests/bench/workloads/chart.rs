//! Draws the results as an SVG bar chart, with one panel for each workload.

use super::relay::{Measurement, System};
use super::workload::Workload;

const PANELS_PER_ROW: usize = 2;
// All sizes are in pixels.
const PANEL_WIDTH: usize = 380;
const PANEL_HEIGHT: usize = 110;
const MARGIN: usize = 16;
const LINE_HEIGHT: usize = 22;
const LABEL_WIDTH: usize = 60;
const BAR_HEIGHT: usize = 16;
const LONGEST_BAR_WIDTH: f64 = 240.0;

/// The results of one workload. Each panel has its own scale, which starts at zero.
pub struct Panel {
    pub workload: Workload,
    pub bars: Vec<(System, Measurement)>,
}

/// Returns the text of the SVG file.
pub fn render(panels: &[Panel]) -> String {
    let width = PANELS_PER_ROW * PANEL_WIDTH + MARGIN;
    let height = panels.len().div_ceil(PANELS_PER_ROW) * PANEL_HEIGHT + MARGIN;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='{height}' \
         viewBox='0 0 {width} {height}' font-family='sans-serif' font-size='13'>\n\
         <title>CPU time and throughput by workload</title>\n\
         <rect width='100%' height='100%' fill='white'/>\n"
    );
    for (index, panel) in panels.iter().enumerate() {
        let x = MARGIN + index % PANELS_PER_ROW * PANEL_WIDTH;
        let y = 2 * MARGIN + index / PANELS_PER_ROW * PANEL_HEIGHT;
        svg += &format!("<g transform='translate({x} {y})'>\n");
        svg += &panel.render();
        svg += "</g>\n";
    }
    svg + "</svg>\n"
}

impl Panel {
    fn render(&self) -> String {
        // Round trips limit the rate to a distant next hop, and CPU time the other workloads.
        let shows_rate = !self.workload.round_trip.is_zero();
        let (unit, decimals) = if shows_rate {
            ("messages per second, higher is better", 0)
        } else {
            ("CPU ms per message, lower is better", 2)
        };
        let value = |run: &Measurement| if shows_rate { run.rate } else { run.cpu_ms };
        let values = self.bars.iter().map(|(_, run)| value(run));
        let largest = values.fold(f64::MIN_POSITIVE, f64::max);
        let name = self.workload.name;
        let mut svg = format!("<text><tspan font-weight='bold'>{name}</tspan>: {unit}</text>\n");
        for (index, (system, run)) in self.bars.iter().enumerate() {
            let (name, value, y) = (system.name(), value(run), (index + 1) * LINE_HEIGHT);
            let (top, width) = (y + 4 - BAR_HEIGHT, value / largest * LONGEST_BAR_WIDTH);
            let colour = match system {
                System::Postfix => "#999999",
                System::Up => "#56b4e9",
                System::Cluster => "#0072b2",
            };
            svg += &format!(
                "<text y='{y}'>{name}</text>\
                 <rect x='{LABEL_WIDTH}' y='{top}' width='{width:.1}' height='{BAR_HEIGHT}' \
                 fill='{colour}'/>\
                 <text x='{width:.1}' dx='{}' y='{y}'>{value:.decimals$}</text>\n",
                LABEL_WIDTH + 6
            );
        }
        svg
    }
}
