/* A Node.js addon that reseeds OpenSSL from the kernel each time it is loaded. JavaScript has no API for this. */

void RAND_seed(const void *extra, int length);

void *napi_register_module_v1(void *env, void *exports)
{
	(void)env;
	/* OpenSSL draws new entropy for its primary generator; the per-thread generators reseed on their next use. */
	RAND_seed("farfork", 7);
	return exports;
}
