//! The system calls on simulated sockets.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use super::Call;
use crate::descriptors::Object;
use crate::kernel::{self, Kernel};
use crate::linux::{Errno, Returned};
use crate::network::{Socket, SocketId};
use crate::threads;

impl Call {
    pub(super) fn execute_on_socket(&self, id: SocketId) -> Returned {
        let result = kernel::with(|kernel| {
            kernel.network.advance(kernel.scheduler.now);
            self.use_network(kernel, id)
        });
        threads::maybe_preempt(self.thread);
        result
    }

    fn use_network(&self, kernel: &mut Kernel, id: SocketId) -> Returned {
        let network = &mut kernel.network;
        match self.number {
            libc::SYS_read => return self.fill(1, |buffer| network.read(id, buffer)),
            libc::SYS_recvfrom if self.int(3) == 0 => return self.fill(1, |buffer| network.read(id, buffer)),
            libc::SYS_recvfrom if self.int(3) == libc::MSG_PEEK => {
                return self.fill(1, |buffer| network.peek(id, buffer));
            }
            libc::SYS_write | libc::SYS_writev | libc::SYS_sendto | libc::SYS_sendmsg => {
                let parts = self.written_parts();
                let written = network.write(id, &parts)?;
                let mut left = written;
                for part in parts {
                    let taken = part.len().min(left);
                    kernel.trace.add_bytes(&part[..taken]);
                    left -= taken;
                }
                return Ok(written);
            }
            libc::SYS_bind => return network.bind(id, self.address()?.port()),
            libc::SYS_connect => return network.connect(id, self.address()?),
            libc::SYS_accept4 => {
                let accepted = network.accept(id)?;
                self.store_address(network.socket(accepted).remote)?;
                return Ok(kernel.descriptors.open(self.host(kernel), Object::Socket(accepted)));
            }
            libc::SYS_listen => network.listen(id),
            libc::SYS_shutdown => network.shut_down(id),
            libc::SYS_getsockname => self.store_address(Some(network.socket(id).local))?,
            libc::SYS_getpeername => self.store_address(network.socket(id).remote)?,
            libc::SYS_setsockopt => self.set_option(network.socket(id)),
            libc::SYS_getsockopt if (self.int(1), self.int(2)) == (libc::SOL_SOCKET, libc::SO_ERROR) => {
                self.store(3, network.error(id).map_or(0, |Errno(errno)| errno));
            }
            _ => return self.unsupported(),
        }
        Ok(0)
    }

    /// Other options, such as keep-alive, are accepted and have no effect.
    fn set_option(&self, socket: &mut Socket) {
        let value = || self.read::<u32>(3).filter(|value| *value > 0);
        match (self.int(1), self.int(2)) {
            (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT) => {
                socket.max_unsent_bytes = value().map_or(usize::MAX, |bytes| bytes as usize);
            }
            (libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT) => {
                socket.user_timeout = value().map_or(socket.user_timeout, |ms| Duration::from_millis(ms.into()));
            }
            (libc::SOL_SOCKET, libc::SO_RCVBUF) => {
                socket.receive_buffer_bytes = value().map_or(socket.receive_buffer_bytes, |bytes| bytes as usize);
            }
            _ => {}
        }
    }

    fn address(&self) -> Result<SocketAddrV4, Errno> {
        let address: libc::sockaddr_in = self.read(1).ok_or(Errno(libc::EFAULT))?;
        Ok(SocketAddrV4::new(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)), u16::from_be(address.sin_port)))
    }

    fn store_address(&self, address: Option<SocketAddrV4>) -> Result<(), Errno> {
        let address = address.ok_or(Errno(libc::ENOTCONN))?;
        let stored = libc::sockaddr_in {
            sin_family: libc::AF_INET as libc::sa_family_t,
            sin_port: address.port().to_be(),
            sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
            sin_zero: [0; 8],
        };
        self.store(1, stored);
        self.store(2, size_of_val(&stored) as libc::socklen_t);
        Ok(())
    }
}
