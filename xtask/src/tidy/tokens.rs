//! Splits Rust files into tokens. Comments, strings and layout are removed; line numbers are kept.
//!
//! The rules use tokens instead of syntax trees. Tokens are the same inside and outside macros, and each rule
//! only has to search for a short sequence of tokens.

use std::iter::Peekable;

use proc_macro2::token_stream::IntoIter;
use proc_macro2::{Delimiter, Group, Spacing, TokenStream, TokenTree};

/// A word or a punctuation mark. Brackets and braces count as punctuation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) text: String,
    /// Line number, counted from 1.
    pub(crate) line: usize,
}

/// Names joined by `::`. `use a::{b, c}` yields the two paths `a::b` and `a::c`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamePath {
    pub(crate) segments: Vec<String>,
    /// Line of the last segment.
    pub(crate) line: usize,
}

/// A function with a body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Function {
    pub(crate) name: String,
    /// Line of `fn`.
    pub(crate) first_line: usize,
    /// Line of the closing brace (inclusive).
    pub(crate) last_line: usize,
}

/// A file with its `#[cfg(test)]` items removed.
#[derive(Clone, Debug, Default)]
pub(crate) struct NonTestCode {
    pub(crate) stream: TokenStream,
    /// Modules declared under `#[cfg(test)]` whose body is in another file.
    pub(crate) test_modules: Vec<String>,
}

pub(crate) fn strip_test_items(stream: TokenStream) -> NonTestCode {
    let mut kept = NonTestCode::default();
    let mut rest = stream.into_iter().peekable();
    while let Some(token) = rest.next() {
        match attribute(&token, &mut rest) {
            Some((inner, attribute)) if is_cfg_test(&attribute) => {
                if inner {
                    break;
                }
                kept.test_modules.extend(skip_item(&mut rest));
            }
            Some((_, attribute)) => kept.stream.extend([token, TokenTree::Group(attribute)]),
            None => kept.keep(token),
        }
    }
    kept
}

impl NonTestCode {
    fn keep(&mut self, token: TokenTree) {
        let TokenTree::Group(group) = token else { return self.stream.extend([token]) };
        let nested = strip_test_items(group.stream());
        self.test_modules.extend(nested.test_modules);
        let mut kept = Group::new(group.delimiter(), nested.stream);
        kept.set_span(group.span());
        self.stream.extend([TokenTree::Group(kept)]);
    }
}

/// If `token` starts an attribute, consumes the remainder of the attribute from `rest`. Returns whether it is an inner
/// attribute (`#![...]`), and its bracketed group.
fn attribute(token: &TokenTree, rest: &mut Peekable<IntoIter>) -> Option<(bool, Group)> {
    if !is_punct(token, '#') {
        return None;
    }
    let inner = rest.next_if(|next| is_punct(next, '!')).is_some();
    let is_brackets =
        |next: &TokenTree| matches!(next, TokenTree::Group(g) if g.delimiter() == Delimiter::Bracket);
    match rest.next_if(is_brackets) {
        Some(TokenTree::Group(group)) => Some((inner, group)),
        _ => None,
    }
}

/// Whether an attribute is `cfg(test)` or `cfg(all(.., test, ..))`.
fn is_cfg_test(attribute: &Group) -> bool {
    let words = flatten(&attribute.stream());
    let words: Vec<_> = words.iter().map(|token| token.text.as_str()).collect();
    match words.as_slice() {
        ["cfg", "(", "test", ")"] => true,
        ["cfg", "(", "all", "(", rest @ ..] => {
            rest.contains(&"test") && !rest.contains(&"not") && !rest.contains(&"any")
        }
        _ => false,
    }
}

/// Skips any remaining attributes and the next item, including its body or semicolon. Returns the name if the item is
/// `mod name;`.
fn skip_item(rest: &mut Peekable<IntoIter>) -> Option<String> {
    let mut words = Vec::new();
    for token in rest {
        match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => return None,
            TokenTree::Punct(punct) if punct.as_char() == ';' => {
                let at = words.iter().position(|word| word == "mod")?;
                return words.get(at + 1).cloned();
            }
            TokenTree::Ident(word) => words.push(word.to_string()),
            _ => {}
        }
    }
    None
}

/// Returns all words and punctuation in order, without literals.
pub(crate) fn flatten(stream: &TokenStream) -> Vec<Token> {
    let mut tokens = Vec::new();
    for token in stream.clone() {
        let line = token.span().start().line;
        match token {
            TokenTree::Ident(word) => tokens.push(Token { text: word.to_string(), line }),
            TokenTree::Punct(punct) => tokens.push(Token { text: punct.as_char().to_string(), line }),
            TokenTree::Literal(_) => {}
            TokenTree::Group(group) => {
                let (open, close) = delimiters(group.delimiter());
                tokens.push(Token { text: open.to_owned(), line });
                tokens.extend(flatten(&group.stream()));
                tokens.push(Token { text: close.to_owned(), line: group.span_close().start().line });
            }
        }
    }
    tokens
}

const fn delimiters(delimiter: Delimiter) -> (&'static str, &'static str) {
    match delimiter {
        Delimiter::Parenthesis => ("(", ")"),
        Delimiter::Brace => ("{", "}"),
        Delimiter::Bracket => ("[", "]"),
        Delimiter::None => ("", ""),
    }
}

/// Returns the lines at which the sequence `words` starts.
pub(crate) fn find<'a>(tokens: &'a [Token], words: &'a [&'a str]) -> impl Iterator<Item = usize> + 'a {
    let matches = move |window: &&[Token]| window.iter().zip(words).all(|(token, word)| token.text == *word);
    tokens.windows(words.len()).filter(matches).map(|window| window[0].line)
}

/// Returns every function with a body, including nested ones.
pub(crate) fn functions(stream: &TokenStream) -> Vec<Function> {
    let tokens: Vec<_> = stream.clone().into_iter().collect();
    let mut functions = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Group(group) => functions.extend(self::functions(&group.stream())),
            TokenTree::Ident(word) if word == "fn" => {
                let Some(TokenTree::Ident(name)) = tokens.get(at + 1) else { continue };
                let Some(body) = body(&tokens[at..]) else { continue };
                let (first_line, last_line) = (word.span().start().line, body.span_close().start().line);
                functions.push(Function { name: name.to_string(), first_line, last_line });
            }
            _ => {}
        }
    }
    functions
}

/// Returns the body of a function: the first group in braces. Returns `None` if a semicolon comes first,
/// because the function then has no body.
fn body(tokens: &[TokenTree]) -> Option<&Group> {
    for token in tokens {
        match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => return Some(group),
            token if is_punct(token, ';') => return None,
            _ => {}
        }
    }
    None
}

/// Returns every path in expressions, types, `use` trees and macros. A single name is a path with
/// one segment.
pub(crate) fn paths(stream: &TokenStream) -> Vec<NamePath> {
    let mut walk =
        PathWalk { prefix: Vec::new(), path: Vec::new(), continues_path: false, line: 0, found: Vec::new() };
    walk.run(stream);
    walk.found
}

/// The state of [`paths`] within one group of tokens.
struct PathWalk {
    /// The path before the braces of a `use`: `a` in `use a::{b, c}`.
    prefix: Vec<String>,
    path: Vec<String>,
    /// Whether the next name belongs to `path`.
    continues_path: bool,
    line: usize,
    found: Vec<NamePath>,
}

impl PathWalk {
    fn run(&mut self, stream: &TokenStream) {
        self.restart();
        let mut rest = stream.clone().into_iter().peekable();
        while let Some(token) = rest.next() {
            match token {
                TokenTree::Ident(word) => self.visit_name(word.to_string(), word.span().start().line),
                TokenTree::Punct(punct) if punct.as_char() == ':' && punct.spacing() == Spacing::Joint => {
                    self.continues_path = rest.next_if(|next| is_punct(next, ':')).is_some();
                }
                TokenTree::Punct(punct) if punct.as_char() == ',' => {
                    self.end_path();
                    self.restart();
                }
                TokenTree::Group(group) => self.visit_group(&group),
                TokenTree::Punct(_) | TokenTree::Literal(_) => self.end_path(),
            }
        }
        self.end_path();
    }

    fn visit_name(&mut self, name: String, line: usize) {
        if !self.continues_path {
            self.end_path();
        }
        self.path.push(name);
        self.continues_path = false;
        self.line = line;
    }

    fn visit_group(&mut self, group: &Group) {
        let is_use_tree = self.continues_path && group.delimiter() == Delimiter::Brace;
        if !is_use_tree {
            self.end_path();
        }
        let prefix = std::mem::take(&mut self.path);
        let mut nested = Self { prefix, path: Vec::new(), continues_path: false, line: 0, found: Vec::new() };
        nested.run(&group.stream());
        self.found.append(&mut nested.found);
        self.continues_path = false;
    }

    fn restart(&mut self) {
        self.path.clone_from(&self.prefix);
        self.continues_path = !self.prefix.is_empty();
    }

    fn end_path(&mut self) {
        let segments = std::mem::take(&mut self.path);
        if segments.len() > self.prefix.len() || (self.prefix.is_empty() && !segments.is_empty()) {
            self.found.push(NamePath { segments, line: self.line });
        }
        self.continues_path = false;
    }
}

fn is_punct(token: &TokenTree, expected: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == expected)
}

#[cfg(test)]
mod tests;
