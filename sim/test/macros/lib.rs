//! The attribute `fated_sim::test`. Use it through the package `fated-sim-test`.

use proc_macro::TokenStream;
use quote::quote;
use syn::{Error, Expr, ItemFn, parse_macro_input};

/// Runs `async fn name(cluster: Cluster)` as a test, once for each seed.
///
/// The options `seeds`, `members` and `time_limit` are passed to the methods of `Simulation` with
/// these names. The function returns `()` or a `Result`.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut options = Vec::new();
    let parser = syn::meta::parser(|option| {
        let method = &option.path;
        if !["seeds", "members", "time_limit"]
            .iter()
            .any(|name| method.is_ident(name))
        {
            return Err(option.error("unknown option; use `seeds`, `members` or `time_limit`"));
        }
        let value: Expr = option.value()?.parse()?;
        options.push(quote!(.#method(#value)));
        Ok(())
    });
    parse_macro_input!(arguments with parser);
    let mut function = parse_macro_input!(item as ItemFn);
    if function.sig.asyncness.is_none() || function.sig.inputs.len() != 1 {
        let text = "wrong signature; write `async fn name(cluster: Cluster)`";
        return Error::new_spanned(&function.sig, text)
            .into_compile_error()
            .into();
    }
    let attributes = std::mem::take(&mut function.attrs);
    let name = &function.sig.ident;
    quote! {
        #[::core::prelude::v1::test]
        #(#attributes)*
        fn #name() {
            #function
            ::fated_sim::Simulation::default() #(#options)* .run(
                ::core::env!("CARGO_PKG_NAME"),
                ::core::concat!(::core::module_path!(), "::", ::core::stringify!(#name)),
                #name,
            );
        }
    }
    .into()
}
