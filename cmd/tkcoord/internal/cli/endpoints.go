package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/server/service"
)

// serviceOptions are the settings of the public ThrottleKit services.
type serviceOptions struct {
	fail                       string
	monitor                    string
	fleetSecret, monitorSecret string
}

// Values of --monitor.
const (
	monitorOn  = "on"
	monitorOff = "off"
)

func defaultServiceOptions() serviceOptions {
	return serviceOptions{fail: string(service.FailClosed), monitor: monitorOn}
}

// contractEnv maps settings to the environment variables that the ThrottleKit contract defines for
// them. The TKCOORD_ variables take precedence over these.
var contractEnv = map[string]string{
	"fleet-secret":   "THROTTLEKIT_FLEET_SECRET",
	"monitor-secret": "THROTTLEKIT_MONITOR_SECRET",
}

func (o *serviceOptions) register(f *pflag.FlagSet) {
	f.StringVar(&o.fail, "fail", o.fail, "`mode` for checks while the cluster cannot decide: closed denies, "+
		"so that no limit is ever exceeded; open allows everything")
	f.StringVar(&o.monitor, "monitor", o.monitor, "`state` of the Monitor service, which exposes the keys of requests: on or off")
	f.StringVar(&o.monitorSecret, "monitor-secret", "", "`secret` that callers of Monitor must present")
	f.StringVar(&o.fleetSecret, "fleet-secret", "", "`secret` that callers of Fleet must present")
	// These flags are hidden because they expose secrets; see checkSecretFlags. MarkHidden fails
	// only for undefined flags.
	_ = errors.Join(f.MarkHidden("monitor-secret"), f.MarkHidden("fleet-secret"))
}

// validate reports every setting that is out of range.
func (o *serviceOptions) validate() error {
	var errs []error
	if o.fail != string(service.FailClosed) && o.fail != string(service.FailOpen) {
		errs = append(errs, fmt.Errorf("--fail: got %q, want closed or open", o.fail))
	}
	if o.monitor != monitorOn && o.monitor != monitorOff {
		errs = append(errs, fmt.Errorf("--monitor: got %q, want on or off", o.monitor))
	}
	for _, s := range []struct{ flag, secret string }{{"monitor-secret", o.monitorSecret}, {"fleet-secret", o.fleetSecret}} {
		if !isSendableSecret(s.secret) {
			errs = append(errs, fmt.Errorf("--%s: got a secret that no client could send, want at most %d printable ASCII characters, "+
				"without leading or trailing spaces", s.flag, maxSecretLength))
		}
	}
	return errors.Join(errs...)
}

const maxSecretLength = 1024

// isSendableSecret reports whether a secret can be sent as a value of gRPC metadata.
func isSendableSecret(secret string) bool {
	printable := strings.IndexFunc(secret, func(r rune) bool { return r < ' ' || r > '~' }) < 0
	return len(secret) <= maxSecretLength && printable && secret == strings.TrimSpace(secret)
}

// logWarnings logs the risks of these settings. plaintext is true if the services have neither TLS
// nor tokens, and exposed is true if other machines can reach them.
func (o *serviceOptions) logWarnings(log *slog.Logger, plaintext, exposed bool) {
	if o.fail == string(service.FailOpen) {
		log.Warn("checks are allowed while the cluster cannot decide: limits are not enforced during an outage", "setting", "--fail open")
	}
	if !plaintext || !exposed {
		return
	}
	log.Warn("other machines can connect without TLS: anyone who connects can change limits", "setting", "--insecure")
	if o.monitorSecret != "" || o.fleetSecret != "" {
		log.Warn("secrets are sent without encryption", "setting", "--insecure")
	}
}
