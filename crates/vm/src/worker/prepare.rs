//! Workers that are prepared for an image: every step of the fork that can be done in advance has been done.
//!
//! ```text
//! node            Prepare ·········································▶ opens the latch ─ ─ ─ ─ ─ ─ ─ ▶ Running
//! builder         maps, restores time-independent state ─▶ exits
//! main thread     waits ·······································▶ control: joins the builder, sends Done
//! vCPU 0          waits at the latch ·················································▶ its ID, the clocks ─▶ runs the guest
//! ```
//!
//! A fork wakes one thread, and no message is received. The builder has long since exited, so this worker cannot become a child
//! of any other image. A [patch](crate::image::patch) over the image can precede the latch, for a small branch or a parked machine.

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use types::{GuestAddress, MachineId};
use uuid::Uuid;

use super::builder::{Builder, receive_image};
use super::control::{Activation, Control, ForkTimes, Patched};
use super::protocol::Failure;
use super::{fail_and_exit, failure, monotonic_ns};
use crate::machine::monitor::Observer;
use crate::shell::{ForkError, Shell};
use crate::state::{self, MachineState, RestorePhase};
use crate::sys::guest_memory::{make_private, write};
use crate::sys::latch::Latched;

impl Builder {
    /// Prepares the shell for an image and passes the machine to the main thread. The vCPU's thread completes the fork when the
    /// latch opens.
    pub(super) fn prepare(
        mut self,
        (shell, fresh): (Shell, Option<MachineState>),
        (image, first, written): (&[u8], &[GuestAddress], &[Range<GuestAddress>]),
        descriptors: Vec<OwnedFd>,
    ) {
        let mut descriptors = descriptors.into_iter();
        let latch = descriptors.next().ok_or_else(|| std::io::ErrorKind::NotFound.into());
        let latch = match latch.and_then(|latch| Latched::over(&latch.into())) {
            Ok(latch) => latch,
            Err(error) => fail_and_exit(&self.shared, &failure("mapping the latch", &error)),
        };
        let image = match receive_image(&self.host, image, descriptors.collect()) {
            Ok(image) => Arc::new(image),
            Err(failed) => fail_and_exit(&self.shared, &failed),
        };
        // The real ID is written later. Writing a placeholder makes the page resident and private now.
        let machine = shell.map(&image, MachineId::from_uuid(Uuid::nil()), |_| Ok(())).and_then(|machine| {
            state::restore(&machine.frame.core, image.state(), fresh.as_ref(), RestorePhase::Ahead)?;
            Ok(machine)
        });
        let machine = match machine {
            Ok(machine) => machine,
            Err(error) => fail_and_exit(&self.shared, &Failure::of(&error, error.remedy())),
        };
        self.host.close_faults();
        let core = machine.frame.core.clone();
        core.preallocate_page_tables();

        // This precedes the reads, since replacing a mapped page needs a flush of the TLB.
        let ram = machine.memory().for_devices();
        for pages in written {
            // A failure leaves the faults to the guest.
            make_private(&ram, pages.start, pages.end.0 - pages.start.0).unwrap_or_default();
        }

        for at in first {
            // Read one byte to fault the page in; the kernel also maps resident neighbouring pages. Addresses outside RAM are
            // ignored.
            machine.memory().read(*at, &mut [0]).unwrap_or_default();
        }
        for page in image.clock_pages() {
            // Rewriting the current value triggers the copy-on-write now, so that the fork does not wait for it.
            let memory = machine.memory();
            memory.load_u64(page).and_then(|word| memory.store_u64(page, word)).unwrap_or_default();
        }
        // A failure leaves the remaining faults to the guest.
        first.iter().all(|at| core.vcpu(0).pre_fault(*at, types::EXTENT_SIZE));
        core.vcpu(0).rehearse_start();
        let identity_page = machine.identity_page();
        let monitor = Arc::clone(&machine.frame.monitor);
        let Self { host, shared, handover, buffer } = self;
        let mut control = Box::new(Control::over(machine, host, Arc::clone(&shared), buffer));
        control.on_prepared();
        let runner = Arc::clone(&monitor);
        monitor.give_task(Box::new(move || {
            let id = latch.wait();
            let received_ns = monotonic_ns();
            let written = identity_page.map_or(Ok(()), |page| write(&ram, page, id.as_uuid().as_bytes()));
            let patched = shared.patched.lock().take();
            let is_continued = patched.as_ref().is_some_and(|patched| patched.parked_ns.is_some());
            let restored = written.map_err(|source| ForkError::Identity { source }).and_then(|()| {
                match patched {
                    None => state::restore(&core, image.state(), None, RestorePhase::Rest)?,
                    Some(Patched { mut state, parked_ns }) => {
                        if let Some(parked_ns) = parked_ns {
                            state.advance(Duration::from_nanos(monotonic_ns().saturating_sub(parked_ns)));
                        }
                        state::restore(&core, &state, None, RestorePhase::All)?;
                    }
                }
                Ok(())
            });
            if let Err(error) = restored {
                fail_and_exit(&shared, &Failure::of(&error, error.remedy()));
            }
            let times = ForkTimes { received_ns, map_ns: 0, restore_ns: monotonic_ns() - received_ns };
            *shared.activation.lock() = Some(Activation { id, times });
            runner.run();

            // An idle guest may have no VM exit for a long time, and the control thread must serve its devices.
            if is_continued {
                shared.first_exit();
            }
        }));
        // This cannot fail: the main thread waits for the machine as long as the worker lives.
        handover.send(control).unwrap_or_default();
    }
}
