// Renders a chart with Helm's own packages and decodes every object strictly: unknown and duplicate fields are
// errors. Prints the objects as `helm template` does.
//
//	render [-revision N] [-reuse-values FILE] CHART [NAME=VALUE ...]
//
// It does not use Helm's command packages, which take four times as long to build.
package main

import (
	"bufio"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"sort"
	"strings"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/lint"
	"helm.sh/helm/v4/pkg/chart/v2/lint/support"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	"helm.sh/helm/v4/pkg/strvals"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/kubernetes/scheme"
)

const namespace = "blue"

var (
	revision = flag.Int("revision", 1, "revision of the release; above 1 it is an upgrade")
	reused   = flag.String("reuse-values", "", "values of the installed release, which replace those of the chart")
)

func main() {
	flag.Parse()
	if flag.NArg() < 1 {
		fmt.Fprintln(os.Stderr, "usage: render [-revision N] [-reuse-values FILE] CHART [NAME=VALUE ...]")
		os.Exit(2)
	}
	if err := run(flag.Arg(0), flag.Args()[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(path string, settings []string) error {
	values := map[string]any{}
	for _, setting := range settings {
		if err := strvals.ParseInto(setting, values); err != nil {
			return err
		}
	}
	files, err := render(path, values)
	if err != nil {
		return err
	}
	for _, message := range lint.RunAll(path, values, namespace).Messages {
		if message.Severity >= support.WarningSev {
			return message
		}
	}
	return check(files)
}

func render(path string, values map[string]any) (map[string]string, error) {
	chart, err := loader.Load(path)
	if err != nil {
		return nil, err
	}
	if *reused != "" {
		if chart.Values, err = common.ReadValuesFile(*reused); err != nil {
			return nil, err
		}
	}
	release := common.ReleaseOptions{
		Name: "fated", Namespace: namespace, Revision: *revision, IsInstall: *revision == 1, IsUpgrade: *revision > 1,
	}
	all, err := util.ToRenderValues(chart, values, release, common.DefaultCapabilities)
	if err != nil {
		return nil, err
	}
	return engine.Render(chart, all)
}

func check(files map[string]string) error {
	for _, add := range []func(*runtime.Scheme) error{certmanager.AddToScheme, monitoring.AddToScheme} {
		if err := add(scheme.Scheme); err != nil {
			return err
		}
	}
	decoder := serializer.NewCodecFactory(scheme.Scheme, serializer.EnableStrict).UniversalDeserializer()
	names := make([]string, 0, len(files))
	for name := range files {
		if strings.HasSuffix(name, ".yaml") {
			names = append(names, name)
		}
	}
	sort.Strings(names)
	for _, name := range names {
		documents := yaml.NewYAMLReader(bufio.NewReader(strings.NewReader(files[name])))
		for {
			document, err := documents.Read()
			if errors.Is(err, io.EOF) {
				break
			}
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			var content any
			if err := yaml.Unmarshal(document, &content); err == nil && content == nil {
				continue
			}
			if _, _, err := decoder.Decode(document, nil, nil); err != nil {
				return fmt.Errorf("%s: %w in\n%s", name, err, document)
			}
			fmt.Printf("---\n%s\n", document)
		}
	}
	return nil
}
