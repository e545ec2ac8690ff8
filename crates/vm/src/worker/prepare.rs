//! A worker that is prepared for one image: everything of a fork has been done but what cannot be done ahead.
//!
//! ```text
//! node            Prepare ·········································▶ opens the latch ─ ─ ─ ─ ─ ─ ─ ▶ Running
//! builder         maps, restores what does not count time ─▶ ends
//! main thread     waits ·······································▶ control: sees the builder out, answers Done
//! vCPU 0          waits at the latch ·················································▶ its id, the clocks ─▶ runs the guest
//! ```
//!
//! One thread is woken by a fork, and no message is received. The builder has ended long before, so that this worker can become
//! a child of no other image.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use types::{GuestAddress, MachineId};
use uuid::Uuid;

use super::builder::{Builder, receive_image};
use super::control::{Birth, Control, ForkTimes};
use super::protocol::Failure;
use super::{failure, give_up, monotonic_ns};
use crate::shell::{ForkError, Shell};
use crate::state::{self, MachineState, Part};
use crate::sys::guest_memory::write;
use crate::sys::latch::Latched;

impl Builder {
    /// Prepares the shell for an image, hands the machine over, and leaves the rest to the vCPU's thread.
    pub(super) fn prepare(
        mut self,
        (shell, fresh): (Shell, Option<MachineState>),
        (image, first): (&[u8], &[GuestAddress]),
        descriptors: Vec<OwnedFd>,
    ) {
        let mut descriptors = descriptors.into_iter();
        let latch = descriptors.next().ok_or_else(|| std::io::ErrorKind::NotFound.into());
        let latch = match latch.and_then(|latch| Latched::over(&latch.into())) {
            Ok(latch) => latch,
            Err(error) => give_up(&self.shared, &failure("mapping the latch", &error)),
        };
        let image = match receive_image(&self.host, image, descriptors.collect()) {
            Ok(image) => Arc::new(image),
            Err(failed) => give_up(&self.shared, &failed),
        };
        // The id is written again when it is known; until then the page is there, and the child's own.
        let machine = shell.map(&image, MachineId::from_uuid(Uuid::nil()), |_| Ok(())).and_then(|machine| {
            state::restore(&machine.frame.core, image.state(), fresh.as_ref(), Part::Ahead)?;
            Ok(machine)
        });
        let machine = match machine {
            Ok(machine) => machine,
            Err(error) => give_up(&self.shared, &Failure::of(&error, error.remedy())),
        };
        self.host.close_faults();
        let core = machine.frame.core.clone();
        core.begin_page_tables();
        for at in first {
            // Maps the pages around it as well, as far as the image has them. Outside of RAM there is nothing to map.
            machine.memory().read(*at, &mut [0]).unwrap_or_default();
        }
        for page in image.clock_pages() {
            // Writing what is there makes the page the child's own, which the fork would have to wait for.
            let memory = machine.memory();
            memory.load_u64(page).and_then(|word| memory.store_u64(page, word)).unwrap_or_default();
        }
        core.vcpu(0).rehearse_start();
        let (ram, _) = machine.memory().for_devices();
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
            let restored = written.map_err(|source| ForkError::Identity { source }).and_then(|()| {
                state::restore(&core, image.state(), None, Part::Rest)?;
                Ok(())
            });
            if let Err(error) = restored {
                give_up(&shared, &Failure::of(&error, error.remedy()));
            }
            let times = ForkTimes { received_ns, map_ns: 0, restore_ns: monotonic_ns() - received_ns };
            *shared.birth.lock() = Some(Birth { id, times });
            runner.run();
        }));
        // This cannot fail: the main thread waits for the machine as long as the worker lives.
        handover.send(control).unwrap_or_default();
    }
}
