use super::*;

fn lex(text: &str) -> TokenStream {
    text.parse().unwrap()
}

fn path_texts(text: &str) -> Vec<String> {
    paths(&lex(text)).into_iter().map(|path| path.segments.join("::")).collect()
}

#[test]
fn each_name_in_a_use_tree_gives_a_full_path() {
    let found = path_texts("use std::{fs, net::{TcpStream, UdpSocket as U}, io::*};");
    for path in ["std::fs", "std::net::TcpStream", "std::net::UdpSocket", "std::io"] {
        assert!(found.iter().any(|found| found == path), "{path} in {found:?}");
    }
}

#[test]
fn paths_are_found_in_types_expressions_and_macros_but_not_in_strings_and_comments() {
    let text = r#"
        /// See std::net.
        fn f(file: Vec<std::fs::File>) -> u8 { vec![crate::types::Term(1)]; "std::thread"; a.b::<super::C>() }
    "#;
    let found = path_texts(text);
    for path in ["std::fs::File", "crate::types::Term", "super::C"] {
        assert!(found.iter().any(|found| found == path), "{path} in {found:?}");
    }
    assert!(!found.iter().any(|path| path.contains("net") || path.contains("thread")), "{found:?}");
}

#[test]
fn a_path_is_reported_on_the_line_of_its_last_segment() {
    let found = paths(&lex("use crate::{\n    a,\n    b::c,\n};"));
    let lines: Vec<_> =
        found.iter().filter(|path| path.segments[0] == "crate").map(|path| path.line).collect();
    assert_eq!(lines, [2, 3]);
}

#[test]
fn items_under_cfg_test_are_removed_and_their_modules_returned() {
    let text = "
        #[cfg(test)] #[derive(Debug)] struct OnlyTests { a: u8 }
        #[cfg(test)] mod tests;
        #[cfg(all(test, unix))] use a::b;
        impl Kept { #[cfg(test)] fn gone() {} fn kept() {} }
        #[cfg(not(test))] fn also_kept() {}
        #[cfg(feature = \"testing\")] pub mod testing;
        mod inner { #[cfg(test)] mod cases; }
    ";
    let non_test = strip_test_items(lex(text));
    assert_eq!(non_test.test_modules, ["tests", "cases"]);
    let words: Vec<_> = flatten(&non_test.stream).into_iter().map(|token| token.text).collect();
    for gone in ["OnlyTests", "gone", "b", "cases"] {
        assert!(!words.iter().any(|word| word == gone), "{gone} in {words:?}");
    }
    for kept in ["Kept", "kept", "also_kept", "testing"] {
        assert!(words.iter().any(|word| word == kept), "{kept} in {words:?}");
    }
}

#[test]
fn a_file_under_an_inner_cfg_test_is_removed() {
    assert!(strip_test_items(lex("#![cfg(test)] fn f() {}")).stream.is_empty());
}

#[test]
fn finds_function_line_ranges_and_skips_declarations() {
    let text = "trait T {\n fn declared() -> [u8; 3];\n fn given(\n a: u8,\n ) {\n }\n}\nfn outer() {\n fn inner() {}\n}";
    let lines: Vec<_> = functions(&lex(text))
        .into_iter()
        .map(|function| (function.name, function.first_line, function.last_line))
        .collect();
    let expected = [("given", 3, 6), ("outer", 8, 10), ("inner", 9, 9)];
    assert_eq!(lines.len(), expected.len());
    for (name, first_line, last_line) in expected {
        assert!(lines.contains(&(name.to_owned(), first_line, last_line)), "{name} in {lines:?}");
    }
}

#[test]
fn a_sequence_of_tokens_is_found_across_lines_but_not_in_comments() {
    let tokens = flatten(&lex("a\n  .unwrap\n  (); // b.unwrap()\nc.unwrap_or(1);"));
    assert_eq!(find(&tokens, &[".", "unwrap", "("]).collect::<Vec<_>>(), [2]);
}
