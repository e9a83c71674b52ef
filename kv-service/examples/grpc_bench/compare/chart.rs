//! Draws the operations per second as bars, in text and in SVG.

use super::loads::Load;
use super::results::{Results, Rounds, SERVERS, Server, ratio};
use crate::markdown::{factor, figure};

const TITLE: &str = "Operations per second. Each load has its own scale.";

/// The length of the longest bar, in characters.
const TEXT_BAR: f64 = 40.0;

// The layout of the picture, in pixels.
const TOP: usize = 64;
const LEFT: usize = 220;
const ROW: usize = 46;
const PANEL: usize = 370;
const SVG_BAR: f64 = 220.0;

struct Bar {
    server: Server,
    /// The length relative to the longest bar of the load.
    length: f64,
    label: String,
}

/// Omits the quiet client, because its rate is fixed.
fn loads(results: &Results) -> Vec<Load> {
    results.loads(false).into_iter().filter(|&load| load != Load::Quiet).collect()
}

fn bars(results: &Results, load: Load, noisy: bool) -> impl Iterator<Item = Bar> {
    let all = [false, true].map(|noisy| results.of(load, noisy).map(Rounds::rate));
    let highest = all.into_iter().flatten().flatten().fold(1.0, f64::max);
    let rates @ [etcd, _] = all[usize::from(noisy)];
    SERVERS.into_iter().zip(rates).filter_map(move |(server, rate)| {
        let gain = ratio(rate, etcd).filter(|_| server == Server::Kvd);
        let gain = gain.map(|gain| format!(" ({})", factor(gain))).unwrap_or_default();
        Some(Bar { server, length: rate? / highest, label: figure(rate?) + &gain })
    })
}

pub(super) fn text(results: &Results) -> String {
    let mut lines = vec![TITLE.to_owned()];
    for load in loads(results) {
        lines.push(format!("\n{}", load.title(false)));
        for noisy in [false, true] {
            for Bar { server, length, label } in bars(results, load, noisy) {
                let bar =
                    if server == Server::Kvd { "█" } else { "░" }.repeat((length * TEXT_BAR).ceil() as usize);
                lines.push(format!("  {server:4} {:12} {bar} {label}", heading(noisy)));
            }
        }
    }
    lines.join("\n")
}

pub(super) fn svg(results: &Results) -> String {
    let loads = loads(results);
    let panels: Vec<_> =
        [false, true].into_iter().filter(|&noisy| !results.loads(noisy).is_empty()).collect();
    let (width, height) = (LEFT + PANEL * panels.len(), TOP + ROW * loads.len());
    let text = |x: usize, y: usize, text: &str| format!(r#"<text x="{x}" y="{y}">{text}</text>"#);
    let size = format!(r#"width="{width}" height="{height}" viewBox="0 0 {width} {height}""#);
    let mut lines = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">"#),
        format!(r#"<title>{TITLE}</title><rect width="100%" height="100%" fill="white"/>"#),
        text(12, 24, TITLE),
    ];
    lines.extend(
        loads.iter().enumerate().map(|(row, load)| text(12, TOP + ROW * row + 21, &load.title(false))),
    );
    for noisy in panels {
        let x = LEFT + PANEL * usize::from(noisy);
        lines.push(format!(r#"<g font-weight="bold">{}</g>"#, text(x, TOP - 12, heading(noisy))));
        for (row, &load) in loads.iter().enumerate() {
            for Bar { server, length, label } in bars(results, load, noisy) {
                let (offset, colour) = if server == Server::Kvd { (17, "#1f6feb") } else { (0, "#9aa4af") };
                let (y, length) = (TOP + ROW * row + offset, (length * SVG_BAR).ceil() as usize);
                lines
                    .push(format!(r#"<rect x="{x}" y="{y}" width="{length}" height="15" fill="{colour}"/>"#));
                lines.push(text(x + length + 6, y + 12, &format!("{server} {label}")));
            }
        }
    }
    lines.join("\n") + "\n</svg>\n"
}

const fn heading(noisy: bool) -> &'static str {
    if noisy { "beside noise" } else { "alone" }
}
