//! `farfork image`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use types::Name;

use super::error::CliError;
use super::names::{full_name, id};
use super::output::{short, table};
use super::progress::Progress;
use super::{Context, size};
use api::ErrorCode;
use api::ShortId;
use api::client::{ClientError, Parsed};
use api::rules::NAME_PREFIX;
use api::wire::{ErrorBody, Image, ImagesAnswer, NameRequest, RemoveImageQuery, Residency};

/// Number of digest digits in a table. `--output json` and `image digest` print all 64.
const DIGEST_SHOWN: usize = 12;

/// List, hash, save, load and remove images
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork image ls
  farfork image save a3d9e37c python-warm
  farfork image load python-warm")]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List images, and the names in the store
    ///
    /// OWN is the memory that an image takes. A stored image takes none until it is forked; `farfork store` shows its disk space.
    #[command(after_help = "Example:\n  farfork image ls --output json")]
    Ls,
    /// Print the digest of an image, which identifies it on every node; it is computed if necessary
    #[command(after_help = "\
Examples:
  farfork image digest a3d9e37c
  farfork fork $(ssh node-b farfork image digest a3d9e37c) --from node-b:7117")]
    Digest {
        /// ID of the image, or its last 4 or more digits
        #[arg(value_parser = id)]
        id: String,
    },
    /// Save an image under a name; only data that the store lacks is written
    #[command(after_help = "Example:\n  farfork image save a3d9e37c python-warm")]
    Save {
        /// ID of the image, or its last 4 or more digits
        #[arg(value_parser = id)]
        id: String,
        /// Name for the saved image: 1 to 64 of `a-z 0-9 . _ -`, beginning with a letter or digit
        name: Name,
    },
    /// Load a saved image, so that its first fork is fast. Its RAM is read and verified now, if it fits into memory
    ///
    /// Prints the ID, the name, and the memory that the image takes now.
    #[command(after_help = "Example:\n  farfork image load python-warm")]
    Load {
        /// Name of the saved image
        #[arg(value_parser = full_name)]
        name: String,
    },
    /// Remove an image by its ID, which frees its memory, or delete a saved one by its name
    #[command(after_help = "\
Machines that were forked from it keep running.

Examples:
  farfork image rm a3d9e37c              # in memory
  farfork image rm python-warm           # in the store
  farfork image rm name:deadbeef         # in the store, although it looks like an ID
  farfork image rm a3d9e37c --on node-2  # in the memory of that node")]
    Rm {
        /// ID of an image, or its last 4 or more digits; or the name of a saved one
        #[arg(value_name = "ID|NAME", value_parser = which)]
        which: String,
        /// Cluster node whose memory the image is removed from: its name, ID or ID suffix [default: the connected node]
        #[arg(long, value_name = "NODE")]
        on: Option<String>,
    },
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    match arguments.command {
        Command::Ls => {
            let answer = context.client.list_images().await?;
            context.output.answer(&answer.raw, || list(&answer.value))?;
        }
        Command::Digest { id } => {
            let progress = Progress::start(format!("hashing {id}"));
            let answer = context.client.hash_image(&id).await?;
            drop(progress);
            context.output.answer(&answer.raw, || format!("{}\n", answer.value.digest.as_deref().unwrap_or("-")))?;
        }
        Command::Save { id, name } => {
            let (doing, request) = (format!("saving {name}"), NameRequest { name: name.into() });
            change(doing, context.client.save_image(&id, &request), context).await?;
        }
        Command::Load { name } => {
            let (doing, request) = (format!("loading {name}"), NameRequest { name });
            change(doing, context.client.load_image(&request), context).await?;
        }
        Command::Rm { which, on } => {
            let which = if on.is_some() { which } else { id_or_name(&which, context).await? };
            let answer = context.client.remove_image(&which, &RemoveImageQuery { on }).await?;
            context.output.answer(&answer.raw, || format!("{}\n", answer.value.removed))?;
        }
    }
    Ok(types::ExitCode::Ok.into())
}

async fn change(
    doing: String,
    request: impl Future<Output = Result<Parsed<Image>, ClientError>>,
    context: &Context,
) -> Result<(), CliError> {
    let progress = Progress::start(doing);
    let answer = request.await?;
    drop(progress);
    let image = &answer.value;
    let name = image.name.as_deref().unwrap_or("-");
    context.output.answer(&answer.raw, || format!("{} {name} {}\n", short(image.id.as_uuid()), size::bytes(image.stored_bytes)))
}

fn which(text: &str) -> Result<String, String> {
    let name = text.trim_prefix(NAME_PREFIX);
    if ShortId::parse(text).is_ok() {
        return Ok(text.to_owned());
    }
    full_name(name).map(|_| text.to_owned()).map_err(|error| error.to_string())
}

/// Resolves `text` to an image ID or to `name:NAME`. Text that could be either is looked up, and rejected if it is both.
async fn id_or_name(text: &str, context: &Context) -> Result<String, CliError> {
    let Ok(id) = ShortId::parse(text) else {
        return Ok(format!("{NAME_PREFIX}{}", text.trim_prefix(NAME_PREFIX)));
    };
    let images = context.client.list_images().await?.value;
    let is_id = images.images.iter().any(|image| id.matches(image.id.as_uuid()));
    let is_name = images.stored.iter().any(|stored| stored.name == text);
    match (is_id, is_name) {
        (true, true) => Err(ClientError::Refused {
            status: hyper::StatusCode::CONFLICT,
            body: Box::new(ErrorBody::new(
                ErrorCode::AmbiguousId.as_str(),
                format!("{text} is ambiguous: it matches both an image ID and a saved image's name"),
                format!("give more digits of the image ID, or write {NAME_PREFIX}{text} to select the saved image"),
            )),
        }
        .into()),
        (false, true) => Ok(format!("{NAME_PREFIX}{text}")),
        (_, false) => Ok(text.to_owned()),
    }
}

fn list(answer: &ImagesAnswer) -> String {
    let now = identity::clock::wall();
    let loaded = answer.images.iter().map(|image| {
        [
            short(image.id.as_uuid()),
            image.name.clone().unwrap_or_else(|| "-".to_owned()),
            image.digest.as_ref().map_or_else(|| "-".to_owned(), |digest| digest.chars().take(DIGEST_SHOWN).collect()),
            image.origin.clone(),
            image.depth.to_string(),
            size::bytes(image.memory_bytes),
            size::bytes(image.own_bytes),
            image.residency.as_ref().map_or_else(|| "-".to_owned(), Residency::in_short),
            size::age(image.created_unix_ms, now),
        ]
    });
    // Skip saved images that are loaded: they are already listed with their IDs.
    let is_loaded = |name: &str| answer.images.iter().any(|image| image.name.as_deref() == Some(name));
    let on_disk = answer.stored.iter().filter(|stored| !is_loaded(&stored.name)).map(|stored| {
        let none = || "-".to_owned();
        [none(), stored.name.clone(), none(), "saved".to_owned(), none(), none(), size::bytes(0), none(), none()]
    });
    let head = ["IMAGE", "NAME", "DIGEST", "ORIGIN", "DEPTH", "MEMORY", "OWN", "SETTLED", "AGE"];
    table(head, &[4, 5, 6, 7, 8], loaded.chain(on_disk).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ids_and_names_are_rejected_locally() {
        for good in ["deadbeef", "python-warm", "name:deadbeef", "DEADBEEF", "team-7/warm"] {
            assert_eq!(which(good).as_deref(), Ok(good));
        }
        for bad in ["", "a/b/c", "name:", "name:../x", "a b", &"x".repeat(300)] {
            assert!(which(bad).is_err(), "{bad:?}");
        }
    }
}
