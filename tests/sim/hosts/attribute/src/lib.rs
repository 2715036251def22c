//! The attribute `#[fulcrum_sim_hosts::test]`. Rust needs a crate of its own for it.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Runs an `async fn` as a test in simulated time, in the way that `#[tokio::test]` runs it in real time.
#[proc_macro_attribute]
pub fn test(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut signature: Vec<TokenTree> = function.into_iter().collect();
    let body = signature.pop();
    signature.retain(|token| token.to_string() != "async");

    let closure = code("|| async").chain(body);
    let call = code("::fulcrum_sim_hosts::run_test").chain([enclose(Delimiter::Parenthesis, closure)]);
    code("#[::core::prelude::v1::test]").chain(signature).chain([enclose(Delimiter::Brace, call)]).collect()
}

fn code(text: &str) -> impl Iterator<Item = TokenTree> {
    text.parse::<TokenStream>().expect("the text is valid Rust").into_iter()
}

fn enclose(delimiter: Delimiter, tokens: impl Iterator<Item = TokenTree>) -> TokenTree {
    Group::new(delimiter, tokens.collect()).into()
}
