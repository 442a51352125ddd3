/* Overrides the page size that a program sees with the value of PAGE_BYTES. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

long sysconf(int name)
{
	long (*of_system)(int) = (long (*)(int))dlsym(RTLD_NEXT, "sysconf");
	const char *bytes = getenv("PAGE_BYTES");

	return name == _SC_PAGESIZE && bytes ? atol(bytes) : of_system(name);
}
