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

pub(crate) fn time(seconds: f64) -> String {
    let (number, unit) = match seconds {
        ..1e-3 => (seconds * 1e6, "µs"),
        1e-3..1.0 => (seconds * 1e3, "ms"),
        _ => (seconds, "s"),
    };
    format!("{number:.*} {unit}", usize::from(number < 100.0))
}

pub(crate) fn factor(ratio: f64) -> String {
    format!("{ratio:.*}x", if ratio < 1.0 { 2 } else { 1 })
}

/// Formats a figure, or returns a dash if the figure is missing.
pub(crate) fn cell(figure: Option<f64>, format: fn(f64) -> String) -> String {
    figure.map_or_else(|| "-".to_owned(), format)
}
