//! The full-screen event loop. The terminal is restored however it exits.

use std::io::{self, IsTerminal};
use std::mem::DropGuard;
use std::thread;
use std::time::Duration;

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::POLL_INTERVAL;
use super::draw::{View, draw};
use super::poll::poll;
use super::snapshot::{Responses, Snapshot};
use crate::cli::error::CliError;
use api::client::{Client, ClientError};

/// Interval at which the key-reading thread checks whether it is still needed.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of queued key events.
const KEYS_MAX: usize = 16;
/// Number of lines that Page Up and Page Down move.
const PAGE: isize = 10;

/// Returns whether stdin and stdout are a terminal.
pub(super) fn is_available() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Runs until the user quits. Failed requests are reported and retried.
pub(super) async fn run(client: &Client) -> Result<(), CliError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(CliError::Runtime)?;
    // The terminal is also restored after a panic, and if it has been set up only in part.
    let _restore = DropGuard::new((), |()| ratatui::restore());
    let mut terminal = ratatui::try_init().map_err(CliError::Print)?;
    let mut keys = keys();
    let (sender, mut receiver) = mpsc::channel::<Result<Responses, ClientError>>(1);
    let mut timer = interval(POLL_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut view = View::of(client.target_name());
    let mut snapshot = Snapshot { troubles: vec!["loading".to_owned()], ..Snapshot::default() };
    let (mut before, mut is_polling) = (None, false);
    loop {
        terminal.draw(|frame| draw(frame, &snapshot, &view)).map_err(CliError::Print)?;
        tokio::select! {
            _ = timer.tick(), if !is_polling => {
                is_polling = true;
                let (client, sender) = (client.clone(), sender.clone());
                // Poll in a task, so that keys stay responsive.
                tokio::spawn(async move {
                    let _ = sender.send(poll(&client).await).await;
                });
            }
            Some(responses) = receiver.recv() => {
                is_polling = false;
                match responses {
                    Ok(responses) => {
                        snapshot = Snapshot::of(&responses, before.as_ref());
                        before = Some(responses);
                    }
                    // If polling fails, show the error and keep the data of the last successful poll on screen.
                    Err(error) => snapshot.troubles = vec![error.to_string()],
                }
            }
            key = keys.recv() => match key {
                Some(Event::Key(key)) if is_quit(key) => return Ok(()),
                Some(Event::Key(key)) => press(key.code, &mut view, &snapshot),
                // Other events, such as a resize, only need the next redraw.
                Some(_) => {}
                // The terminal is gone.
                None => return Ok(()),
            },
            _ = terminate.recv() => return Ok(()),
        }
    }
}

/// Returns key and resize events. They are read on a separate thread, since reading blocks.
fn keys() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(KEYS_MAX);
    thread::spawn(move || {
        while !sender.is_closed() {
            let read = match event::poll(KEY_POLL_INTERVAL) {
                Ok(false) => continue,
                Ok(true) => event::read(),
                Err(error) => Err(error),
            };
            let Ok(event) = read else { return };
            if matches!(event, Event::Resize(..)) || matches!(event, Event::Key(key) if key.kind == KeyEventKind::Press) {
                let _ = sender.blocking_send(event);
            }
        }
    });
    receiver
}

fn is_quit(key: KeyEvent) -> bool {
    // In raw mode, Ctrl-C does not raise SIGINT.
    let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
    is_interrupt || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc)
}

fn press(key: KeyCode, view: &mut View, snapshot: &Snapshot) {
    match key {
        KeyCode::Tab | KeyCode::Right => view.turn(true),
        KeyCode::BackTab | KeyCode::Left => view.turn(false),
        KeyCode::Up | KeyCode::Char('k') => view.go(-1, snapshot),
        KeyCode::Down | KeyCode::Char('j') => view.go(1, snapshot),
        KeyCode::PageUp => view.go(-PAGE, snapshot),
        KeyCode::PageDown => view.go(PAGE, snapshot),
        KeyCode::Home => view.go(isize::MIN, snapshot),
        KeyCode::End => view.go(isize::MAX, snapshot),
        _ => {}
    }
}
