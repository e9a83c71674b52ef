//! Formats figures and tables for docs/performance.md.

/// Prints a table. The first column has the names of the rows, and the others have figures.
pub(crate) fn print_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    println!("\n| {} |\n|---|{}", header.join(" | "), "--:|".repeat(header.len() - 1));
    for row in rows {
        println!("| {} |", row.join(" | "));
    }
}

/// Formats a whole number with separators of thousands.
pub(crate) fn count(number: f64) -> String {
    let mut text = format!("{number:.0}");
    for position in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(position, ',');
    }
    text
}

/// Formats a measured number with two significant digits, because runs differ in the third.
pub(crate) fn figure(number: f64) -> String {
    let number = rounded(number);
    match number {
        0.0 | 10.0.. => count(number),
        _ => format!("{number:.*}", (1.0 - number.log10().floor()) as usize),
    }
}

fn rounded(number: f64) -> f64 {
    format!("{number:.1e}").parse().unwrap_or(number)
}

pub(crate) fn time(seconds: f64) -> String {
    let (number, unit) = match rounded(seconds) {
        ..1e-3 => (seconds * 1e6, "µs"),
        1e-3..1.0 => (seconds * 1e3, "ms"),
        _ => (seconds, "s"),
    };
    format!("{} {unit}", figure(number))
}

pub(crate) fn factor(ratio: f64) -> String {
    figure(ratio) + "x"
}

/// Formats a figure, or returns a dash if the figure is missing.
pub(crate) fn cell(figure: Option<f64>, format: fn(f64) -> String) -> String {
    figure.map_or_else(|| "-".to_owned(), format)
}
