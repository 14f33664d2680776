//! Computes a thread's call stack from its registers and a copy of its stack memory. Like `perf record --call-graph
//! dwarf`, it uses the tables that compilers generate for exceptions (`.eh_frame`).

use addr2line::gimli::{
    BaseAddresses, CfaRule, EhFrame, EhFrameHdr, NativeEndian, RegisterRule, UnwindContext, UnwindSection,
    Vendor,
};
use object::{Object, ObjectSection};

use super::modules::{self, Module};

/// Number of registers that are copied. By DWARF number, these include the stack pointer, the return address and all
/// registers that calls preserve.
pub const REGISTERS: usize = 32;
/// DWARF number of the stack pointer.
pub const STACK_POINTER: usize = if cfg!(target_arch = "x86_64") { 7 } else { 31 };
/// The bits of a code address. With pointer authentication, arm64 keeps a return address's signature above them.
const ADDRESS_MASK: u64 = (1 << 48) - 1;
/// Calls that are recorded of a stack, from the innermost on.
const DEPTH_MAX: usize = 256;

/// The state of an interrupted thread.
#[derive(Debug, Clone)]
pub(super) struct Thread {
    pub(super) id: u32,
    /// The address of the next instruction.
    pub(super) instruction: u64,
    pub(super) registers: [u64; REGISTERS],
    /// The words of its stack from the stack pointer on.
    pub(super) stack: Vec<u64>,
}

/// The unwind tables of a module.
struct Tables {
    module: Module,
    bases: BaseAddresses,
    index: Vec<u8>,
    frames: Vec<u8>,
}

pub(super) struct Unwinder {
    tables: Vec<Tables>,
    context: UnwindContext<usize>,
}

impl Tables {
    fn read(module: Module) -> Option<Tables> {
        let bytes = module.read().ok()?;
        let file = object::File::parse(&*bytes).ok()?;
        let bias = module.bias(&file)?;

        let section = |name| {
            let section = file.section_by_name(name)?;
            Some((section.address().wrapping_add(bias), section.data().ok()?.to_vec()))
        };
        let ((index_at, index), (frames_at, frames)) = (section(".eh_frame_hdr")?, section(".eh_frame")?);
        let bases = BaseAddresses::default().set_eh_frame_hdr(index_at).set_eh_frame(frames_at);
        Some(Tables { module, bases, index, frames })
    }
}

impl Unwinder {
    /// Reads the unwind tables of all code that is mapped now.
    pub(super) fn new() -> std::io::Result<Unwinder> {
        let tables = modules::all()?.into_iter().filter_map(Tables::read).collect();
        Ok(Unwinder { tables, context: UnwindContext::new() })
    }

    /// The thread's call stack, the innermost call first.
    pub(super) fn calls(&mut self, mut thread: Thread) -> Vec<usize> {
        let (bottom, mut calls) = (thread.registers[STACK_POINTER], vec![thread.instruction as usize]);
        while calls.len() < DEPTH_MAX && self.return_from(&mut thread, bottom, calls.len() == 1).is_some() {
            // The return address is after the call, which may be another line or even another function.
            calls.push(thread.instruction as usize - 1);
        }
        calls
    }

    /// Restores the thread's registers as they will be after its innermost call has returned. None at the end of the
    /// stack.
    fn return_from(&mut self, thread: &mut Thread, bottom: u64, interrupted: bool) -> Option<()> {
        // A return address lies after its call, so the lookup uses the byte before it.
        let at = thread.instruction - u64::from(!interrupted);
        let Tables { bases, index, frames, .. } =
            self.tables.iter().find(|tables| tables.module.code.contains(&at))?;
        let (index, mut frames) = (EhFrameHdr::new(index, NativeEndian), EhFrame::new(frames, NativeEndian));
        if cfg!(target_arch = "aarch64") {
            frames.set_vendor(Vendor::AArch64);
        }
        let index = index.parse(bases, size_of::<u64>() as u8).ok()?;
        let frame = index.table()?.fde_for_address(&frames, bases, at, EhFrame::cie_from_offset).ok()?;
        let row = frame.unwind_info_for_address(&frames, bases, &mut self.context, at).ok()?;

        // The canonical frame address is the caller's stack pointer. Saved registers lie at offsets from it.
        let &CfaRule::RegisterAndOffset { register, offset } = row.cfa() else { return None };
        let base = thread.registers.get(usize::from(register.0))?.wrapping_add_signed(offset);
        let saved_at = |offset: i64| {
            let distance = base.wrapping_add_signed(offset).checked_sub(bottom)?;
            thread.stack.get(distance as usize / size_of::<u64>()).copied()
        };

        let mut registers = thread.registers;
        for (register, rule) in row.registers() {
            let value = match rule {
                RegisterRule::Offset(offset) => saved_at(*offset)?,
                RegisterRule::ValOffset(offset) => base.wrapping_add_signed(*offset),
                RegisterRule::Undefined => 0,
                _ => continue,
            };
            if let Some(register) = registers.get_mut(usize::from(register.0)) {
                *register = value;
            }
        }

        registers[STACK_POINTER] = base;
        thread.registers = registers;
        thread.instruction =
            registers[usize::from(frame.cie().return_address_register().0) % REGISTERS] & ADDRESS_MASK;
        (thread.instruction != 0).then_some(())
    }
}
