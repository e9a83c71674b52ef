use super::*;

#[test]
fn a_word_is_quoted_only_if_a_shell_needs_it() {
    for (word, expected) in [
        ("127.0.0.1:7101,127.0.0.1:7102", "127.0.0.1:7101,127.0.0.1:7102"),
        ("", "''"),
        ("-D warnings", "'-D warnings'"),
        ("it's", r"'it'\''s'"),
        ("$HOME", "'$HOME'"),
    ] {
        assert_eq!(quoted(word), expected);
    }
}

#[test]
fn a_command_is_shown_as_it_is_typed_in_a_shell() {
    let mut command = Command::new("/somewhere/bin/cargo");
    command.env("RUSTDOCFLAGS", "-D warnings").args(["doc", "--no-deps"]);
    assert_eq!(shell_line(&command), "RUSTDOCFLAGS='-D warnings' cargo doc --no-deps");
}

#[test]
fn a_path_inside_the_current_directory_is_shown_relative_to_it() {
    let cwd = std::env::current_dir().unwrap();
    assert_eq!(display_path(&cwd.join("a/b")), "a/b");
    assert_eq!(display_path(Path::new("/a/b")), "/a/b");
}

#[test]
fn the_error_of_a_failed_command_names_the_command() {
    let error = run(&mut Command::new("false")).unwrap_err().to_string();
    assert_eq!(error, "`false` failed: exit status: 1");
}
