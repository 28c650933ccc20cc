/* A device with mbedTLS: mbedtls_device PORT CAFILE HOST
 *
 * It connects to 127.0.0.1, and requires a certificate for HOST, so that a test can use any name or address.
 * It then sends its standard input, and copies the first TLS record of the answer to its standard output.
 */
#include <stdio.h>
#include <stdlib.h>

#include <mbedtls/ctr_drbg.h>
#include <mbedtls/entropy.h>
#include <mbedtls/error.h>
#include <mbedtls/net_sockets.h>
#include <mbedtls/ssl.h>

static mbedtls_ssl_context tls;

/* Return the result of a library call, or exit with an explanation if it is an error. */
static int checked(int result)
{
    char text[512];
    if (result >= 0)
        return result;
    if (result == MBEDTLS_ERR_X509_CERT_VERIFY_FAILED)
        mbedtls_x509_crt_verify_info(text, sizeof text, "", mbedtls_ssl_get_verify_result(&tls));
    else
        mbedtls_strerror(result, text, sizeof text);
    fputs(text, stderr);
    exit(1);
}

int main(int count, char **arguments)
{
    mbedtls_entropy_context entropy;
    mbedtls_ctr_drbg_context generator;
    mbedtls_x509_crt trusted;
    mbedtls_ssl_config settings;
    mbedtls_net_context connection;
    unsigned char data[512];

    if (count != 4)
        return 2;
    mbedtls_entropy_init(&entropy);
    mbedtls_ctr_drbg_init(&generator);
    checked(mbedtls_ctr_drbg_seed(&generator, mbedtls_entropy_func, &entropy, NULL, 0));
#ifdef MBEDTLS_USE_PSA_CRYPTO
    checked(psa_crypto_init());
#endif
    mbedtls_x509_crt_init(&trusted);
    checked(mbedtls_x509_crt_parse_file(&trusted, arguments[2]));

    mbedtls_ssl_config_init(&settings);
    checked(mbedtls_ssl_config_defaults(
        &settings, MBEDTLS_SSL_IS_CLIENT, MBEDTLS_SSL_TRANSPORT_STREAM, MBEDTLS_SSL_PRESET_DEFAULT));
    mbedtls_ssl_conf_rng(&settings, mbedtls_ctr_drbg_random, &generator);
    mbedtls_ssl_conf_ca_chain(&settings, &trusted, NULL);
    mbedtls_ssl_conf_authmode(&settings, MBEDTLS_SSL_VERIFY_REQUIRED);

    mbedtls_ssl_init(&tls);
    checked(mbedtls_ssl_setup(&tls, &settings));
    checked(mbedtls_ssl_set_hostname(&tls, arguments[3]));
    mbedtls_net_init(&connection);
    checked(mbedtls_net_connect(&connection, "127.0.0.1", arguments[1], MBEDTLS_NET_PROTO_TCP));
    mbedtls_ssl_set_bio(&tls, &connection, mbedtls_net_send, mbedtls_net_recv, NULL);
    checked(mbedtls_ssl_handshake(&tls));

    size_t sent = fread(data, 1, sizeof data, stdin);
    checked(mbedtls_ssl_write(&tls, data, sent));
    int received = checked(mbedtls_ssl_read(&tls, data, sizeof data));
    fwrite(data, 1, received, stdout);
    return 0;
}
