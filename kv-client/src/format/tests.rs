use super::*;

#[test]
fn a_cell_shows_any_bytes_on_one_short_line() {
    assert_eq!(cell("naïve\ttab\n".as_bytes()), "naïve\\ttab\\n");
    assert_eq!(cell(b"\xff\x00a"), "\\xff\\x00a");
    assert_eq!(cell("é".repeat(60).as_bytes()), "é".repeat(60));
    assert_eq!(cell("é".repeat(61).as_bytes()), format!("{}…", "é".repeat(60)));
}

#[test]
fn a_table_is_aligned_and_has_no_trailing_blanks() {
    let rows = [["long name", "1"], ["x", ""]].map(|row| row.map(str::to_owned));
    assert_eq!(table(["NAME", "N"], rows), "NAME       N\nlong name  1\nx");
}

#[test]
fn a_table_fits_a_terminal_without_losing_a_cell() {
    let rows = [["n1", "10.0.0.1:7101", "10.0.0.1:7201", "7"].map(str::to_owned)];
    let header = ["NODE", "CLIENT", "PEER", "TERM"];
    assert_eq!(
        fit_to_width(header, &rows, 40),
        "NODE  CLIENT         PEER           TERM\nn1    10.0.0.1:7101  10.0.0.1:7201  7"
    );
    let split = "NODE  CLIENT         PEER\nn1    10.0.0.1:7101  10.0.0.1:7201\n\nNODE  TERM\nn1    7";
    assert_eq!(fit_to_width(header, &rows, 39), split);
    let wrapped = fit_to_width(["KEY", "VALUE"], &[["k".repeat(60), "v".repeat(60)]], 80);
    assert!(wrapped.lines().all(|line| line.len() <= 80) && wrapped.matches(['k', 'v']).count() == 120);
}
