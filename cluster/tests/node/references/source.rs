//! Extracts the doc comments of enum variants and struct fields from Rust source.

use syn::{Attribute, Expr, Fields, GenericArgument, Item, Lit, Meta, PathArguments, Type};

/// A variant or a field.
pub(super) struct Documented {
    pub(super) name: String,
    /// A field's type, in the terms of a configuration file.
    pub(super) kind: String,
    /// The paragraphs of the doc comment.
    pub(super) paragraphs: Vec<String>,
}

/// Returns the variants or fields of the item named `item`, in declaration order.
pub(super) fn documented(source: &str, item: &str) -> Vec<Documented> {
    let file = syn::parse_file(source).unwrap();
    let found = file.items.iter().find_map(|found| match found {
        Item::Enum(found) if found.ident == item => {
            let variants = found.variants.iter();
            Some(variants.map(|variant| of(variant.ident.to_string(), String::new(), &variant.attrs)).collect())
        }
        Item::Struct(found) if found.ident == item => {
            let Fields::Named(fields) = &found.fields else { return None };
            let named = fields.named.iter().map(|field| (field.ident.as_ref().unwrap().to_string(), field));
            Some(named.map(|(name, field)| of(name, kind(&field.ty), &field.attrs)).collect())
        }
        _ => None,
    });
    found.unwrap_or_else(|| panic!("no enum or struct named {item}"))
}

fn of(name: String, kind: String, attributes: &[Attribute]) -> Documented {
    let lines = attributes.iter().filter_map(|attribute| match &attribute.meta {
        Meta::NameValue(doc) if doc.path.is_ident("doc") => match &doc.value {
            Expr::Lit(text) => match &text.lit {
                Lit::Str(text) => Some(text.value().trim().to_owned()),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    });
    let text = lines.collect::<Vec<_>>().join("\n");
    let paragraphs: Vec<String> = text.split("\n\n").map(|paragraph| paragraph.replace('\n', " ")).collect();
    assert!(!paragraphs[0].is_empty(), "{name} is not documented");
    Documented { name, kind, paragraphs }
}

/// Returns the user-facing name of a type in a configuration file.
fn kind(of: &Type) -> String {
    let Type::Path(path) = of else { return "value".to_owned() };
    let last = path.path.segments.last().unwrap();
    let inner = match &last.arguments {
        PathArguments::AngleBracketed(arguments) => arguments.args.iter().find_map(|argument| match argument {
            GenericArgument::Type(inner) => Some(kind(inner)),
            _ => None,
        }),
        _ => None,
    };
    match (last.ident.to_string().as_str(), inner) {
        ("Option" | "Spanned", Some(inner)) => inner,
        ("Vec", Some(inner)) => format!("list of {inner}s"),
        ("String" | "PathBuf" | "Secret", _) => "text".to_owned(),
        ("bool", _) => "true or false".to_owned(),
        ("i64" | "Value", _) => "number".to_owned(),
        _ => "table".to_owned(),
    }
}
