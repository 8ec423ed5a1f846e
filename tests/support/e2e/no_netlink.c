// Preloaded into Chromium, which aborts all its requests whenever a network address appears or disappears, as those of
// the node tests do. Without a netlink socket, it learns of no change.
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

int socket(int domain, int type, int protocol) {
  if (domain == AF_NETLINK) {
    errno = EAFNOSUPPORT;
    return -1;
  }
  return syscall(SYS_socket, domain, type, protocol);
}
