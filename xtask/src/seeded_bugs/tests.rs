use super::*;

const CATALOGUE: &str = "\
# A comment.
== one
The first rule.
explore --terms 2
@@ raft.rs
- a < b
+ a <= b

== two
The second rule.
scenario long revisions
@@ raft.rs
- a < b
+ true
@@ raft.rs
  x();
+ y();
  z();
";

const SOURCE: &str = "fn f() {\n    if a\n        < b {\n        x();\n        z();\n    }\n}\n";

fn edits(bugs: &[Bug]) -> Vec<(usize, &Edit)> {
    bugs.iter().zip(1..).flat_map(|(bug, number)| bug.edits.iter().map(move |edit| (number, edit))).collect()
}

#[test]
fn edits_at_the_same_site_share_one_match() {
    let bugs = parse(CATALOGUE).unwrap();
    assert_eq!(bugs[0].explore_args, Some(vec!["--terms".to_owned(), "2".to_owned()]));
    assert_eq!((&*bugs[1].rule, &*bugs[1].scenario), ("The second rule.", "long revisions"));
    let planted = plant(SOURCE, &edits(&bugs)).unwrap();
    let words: Vec<_> = planted.split_whitespace().collect();
    let expected = "fn f() { if (match crate::seeded::planted() { 1 => { a <= b } 2 => { true } _ => { a < b } }) { \
                    x(); match crate::seeded::planted() { 2 => { y(); } _ => { } } z(); } }";
    assert_eq!(words.join(" "), expected);
}

#[test]
fn an_edit_must_match_the_source_exactly_once() {
    let bugs = parse(CATALOGUE).unwrap();
    for (source, times) in [("fn f() {}", 0), (&SOURCE.repeat(2), 2)] {
        let error = plant(source, &edits(&bugs)).unwrap_err();
        assert_eq!(error.line, 5);
        assert!(error.message.contains(&format!("to replace occurs {times} times")), "{}", error.message);
    }
}

#[test]
fn edits_that_overlap_are_refused() {
    let overlap = CATALOGUE.replace("- a < b\n+ true", "- < b {\n+ {");
    let bugs = parse(&overlap).unwrap();
    let error = plant(SOURCE, &edits(&bugs)).unwrap_err();
    assert!(error.message.contains("overlaps"), "{}", error.message);
}

#[test]
fn parse_errors_report_the_line_number() {
    for (text, line) in [("The rule.", 1), ("== one\nA rule.", 1), ("== one\nA rule.\n@@ raft.rs\nx", 4)] {
        assert_eq!(parse(text).unwrap_err().line, line, "{text}");
    }
}
