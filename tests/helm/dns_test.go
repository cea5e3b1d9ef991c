package helm

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strings"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

// serveDNS answers queries for services and their pods from EndpointSlices, as CoreDNS does. The node
// has no kube-proxy, so the name of a service resolves to its ready pods instead of its cluster IP.
func serveDNS() error {
	certificate, err := os.ReadFile("certificates/apiserver.crt")
	if err != nil {
		return err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(certificate)
	api := &http.Client{
		Timeout:   2 * time.Second,
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, ForceAttemptHTTP2: true},
	}
	socket, err := net.ListenPacket("udp", os.Getenv("NODE_IP")+":53")
	if err != nil {
		return err
	}
	go func() {
		for {
			packet := make([]byte, 1500)
			size, from, err := socket.ReadFrom(packet)
			if err != nil {
				return
			}
			var message dnsmessage.Message
			if message.Unpack(packet[:size]) != nil || len(message.Questions) != 1 {
				continue
			}
			go func() {
				if reply, err := answer(api, message).Pack(); err == nil {
					_, _ = socket.WriteTo(reply, from)
				}
			}()
		}
	}()
	return nil
}

func answer(api *http.Client, query dnsmessage.Message) *dnsmessage.Message {
	question := query.Questions[0]
	reply := &dnsmessage.Message{
		Header:    dnsmessage.Header{ID: query.ID, Response: true, Authoritative: true, RecursionAvailable: true},
		Questions: query.Questions,
	}
	addresses, err := resolve(api, question.Name.String())
	switch {
	case err != nil:
		reply.RCode = dnsmessage.RCodeServerFailure
	case len(addresses) == 0:
		reply.RCode = dnsmessage.RCodeNameError
	case question.Type == dnsmessage.TypeA:
		for _, address := range addresses {
			reply.Answers = append(reply.Answers, dnsmessage.Resource{
				Header: dnsmessage.ResourceHeader{Name: question.Name, Class: question.Class, TTL: 5},
				Body:   &dnsmessage.AResource{A: address.As4()},
			})
		}
	}
	return reply
}

// resolve looks up [POD.]SERVICE.NAMESPACE.svc.cluster.local.
func resolve(api *http.Client, name string) ([]netip.Addr, error) {
	prefix, found := strings.CutSuffix(name, ".svc.cluster.local.")
	labels := strings.Split(prefix, ".")
	if len(labels) == 2 {
		labels = append([]string{""}, labels...)
	}
	if !found || len(labels) != 3 {
		return nil, nil
	}
	url := fmt.Sprintf("https://%s/apis/discovery.k8s.io/v1/namespaces/%s/endpointslices"+
		"?resourceVersion=0&labelSelector=kubernetes.io/service-name=%s", os.Getenv("NODE_IP"), labels[2], labels[1])
	request, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+os.Getenv("TOKEN"))
	response, err := api.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var list struct {
		Items []struct {
			Endpoints []struct {
				Addresses  []netip.Addr
				Hostname   string
				Conditions struct{ Ready bool }
			}
		}
	}
	if err := json.NewDecoder(response.Body).Decode(&list); err != nil {
		return nil, err
	}
	var addresses []netip.Addr
	for _, slice := range list.Items {
		for _, endpoint := range slice.Endpoints {
			if endpoint.Conditions.Ready && (labels[0] == "" || labels[0] == endpoint.Hostname) {
				addresses = append(addresses, endpoint.Addresses...)
			}
		}
	}
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses, nil
}
